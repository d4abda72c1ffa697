// Combines a fabric's wake-up sources into one file descriptor. It becomes readable when a watched descriptor
// is readable, a timer expires or a watched process exits. Not thread-safe.
#pragma once

#include <cstdint>
#include <unordered_map>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/common/wire.h"

namespace gossamer {

class Waiter {
 public:
  static Result<Waiter> make();

  int fd() const { return epoll_.number(); }

  // Watches a descriptor until unwatch() or until it is closed.
  Result<> watch(int descriptor);
  void unwatch(int descriptor);

  // Sets the wake-up timer. `nanoseconds` must be less than one second; 0 disables the timer, which costs no
  // system call if it is already disabled.
  void wake_after(long nanoseconds);

  // Watches a process under a caller-chosen ID. Returns false if it has already exited. A process that cannot
  // be watched is assumed to be alive.
  bool watch(const wire::Process& process, std::uint64_t id);
  void forget(std::uint64_t id);
  // Returns the IDs of exited processes, each once. Makes a system call if any process is watched.
  std::vector<std::uint64_t> take_exited();

 private:
  FileDescriptor epoll_;
  FileDescriptor timer_;
  FileDescriptor processes_;
  bool timer_set_ = false;
  std::unordered_map<std::uint64_t, FileDescriptor> watched_;
};

}  // namespace gossamer
