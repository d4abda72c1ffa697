// Polls a fabric while its owner does not. Internal.
//
// An RDMA connection opens only if both ends poll, and fails after a timeout. The owner may be away for much
// longer, for example to compile its model, although its peers already need a connection to it.
#pragma once

#include <chrono>
#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>

#include "base/file_descriptor.h"
#include "transports/fabric.h"

namespace gossamer {

class IdlePoller {
 public:
  struct Setup {
    std::chrono::milliseconds patience{};  // how long the owner must have been away
    // Acquires the lock that guards the fabric.
    std::function<std::unique_lock<std::mutex>()> lock;
    // Appends the fabric's events. Runs under that lock, on a background thread.
    std::function<void(FabricEvents*)> poll;
  };

  // Errors: io.
  static Result<std::unique_ptr<IdlePoller>> make(Setup setup);
  // Stops the thread. Call it without the lock.
  ~IdlePoller();

  // Appends the events that have been collected for the owner, which must call this whenever it polls.
  // Requires the lock.
  void hand_over(FabricEvents* events);
  // True if the thread has polled since then, which also undoes Fabric::arm(). fd() is readable exactly then.
  // Requires the lock.
  bool has_polled() const { return has_polled_; }
  int fd() const { return wake_owner_.number(); }

 private:
  IdlePoller(Setup setup, FileDescriptor wake_owner);

  void run();
  void poll_if_idle();

  const Setup setup_;
  const FileDescriptor wake_owner_;

  // Guarded by the fabric's lock.
  std::chrono::milliseconds idle_time_{};
  FabricEvents held_;
  bool has_polled_ = false;

  std::mutex stop_mutex_;
  std::condition_variable stop_requested_;
  bool stops_ = false;
  std::thread thread_;
};

}  // namespace gossamer
