// The Driver for real processes.
//
// By default the engine runs on the caller's thread, which sleeps on the fabric's descriptor while it waits.
// When communication overlaps computation, a background thread runs the engine and wakes the caller when a
// round completes. It also does so for the duration of a detached transfer (gossip/collectives/transfers.h),
// and for payloads that the fabric has yet to finish when the caller leaves.
#pragma once

#include <atomic>
#include <optional>
#include <thread>

#include "runtime/group/data_plane/driver.h"

namespace gossamer {

class EngineDriver final : public Driver {
 public:
  explicit EngineDriver(const DriverSetup& setup);
  ~EngineDriver() override;
  EngineDriver(const EngineDriver&) = delete;
  EngineDriver& operator=(const EngineDriver&) = delete;

  std::unique_lock<std::mutex> lock() override { return std::unique_lock(mutex_); }
  Result<> progress(std::unique_lock<std::mutex>& guard) override;
  Result<> wait(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) override;
  Result<> pause(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) override;
  Result<> leave(std::unique_lock<std::mutex>& guard) override;
  void sleep(Duration length) override { std::this_thread::sleep_for(length); }

 private:
  void sleep(Time deadline, int wake_fd);
  void wait_for_background(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline);
  void start_thread();
  void run();

  Engine& engine_;
  Fabric& fabric_;
  const Clock& clock_;
  int wake_fd_;
  DeviceStream* await_stream_;
  bool background_;
  std::mutex mutex_;
  bool running_ = false;       // the thread drives the engine
  bool caller_waits_ = false;  // for wake_caller_fd_
  std::optional<Error> error_;
  int wake_engine_fd_ = -1;
  int wake_caller_fd_ = -1;
  std::atomic<bool> stop_{false};
  std::thread thread_;
};

}  // namespace gossamer
