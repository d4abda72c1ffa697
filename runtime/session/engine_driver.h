// The driver of a process.
//
// By default the engine runs on the caller's thread: a peer that waits sleeps on the fabric's descriptor.  If
// communication overlaps computation, the engine has a thread of its own, which sleeps there, and the caller
// sleeps until a round has closed.
//
// With `spin` a waiting peer first looks for news for so long, counted from the last arrival: falling asleep
// and waking takes longer than a message.  This pays only for peers with a core each.
#pragma once

#include <atomic>
#include <condition_variable>
#include <optional>
#include <thread>

#include "runtime/session/driver.h"

namespace gossamer {

class EngineDriver final : public Driver {
 public:
  explicit EngineDriver(const DriverSetup& setup);
  ~EngineDriver() override;
  EngineDriver(const EngineDriver&) = delete;
  EngineDriver& operator=(const EngineDriver&) = delete;

  std::unique_lock<std::mutex> lock() override { return std::unique_lock(mutex_); }
  Result<> progress(std::unique_lock<std::mutex>& guard) override;
  Result<> wait(std::unique_lock<std::mutex>& guard) override;
  Result<> pause(std::unique_lock<std::mutex>& guard) override;
  void sleep(Duration length) override { std::this_thread::sleep_for(length); }

 private:
  Result<> spin(const Progress& progress, Time last);
  void sleep(Time deadline, int wake_fd);
  void run();

  Engine& engine_;
  Fabric& fabric_;
  const Clock& clock_;
  int wake_fd_;
  Duration spin_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::optional<Error> error_;
  int nudge_fd_ = -1;
  std::atomic<bool> stop_{false};
  std::thread thread_;
};

}  // namespace gossamer
