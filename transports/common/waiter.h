// One descriptor for a fabric to sleep on. The descriptor becomes readable when one of the fabric's own
// descriptors is readable, when a timeout ends, or when a watched process ends. Belongs to the fabric's
// thread.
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

  int fd() const { return all_.number(); }

  // Watches a descriptor until unwatch() or until it is closed.
  Result<> watch(int descriptor);
  void unwatch(int descriptor);

  // Sets the timeout, counted from now; 0 turns it off. Cheap if it was off and stays off.
  void wake_after(long nanoseconds);

  // Watches a process under a name that the caller chooses. False: the process has already ended. If a
  // process cannot be watched, it counts as alive.
  bool watch(const wire::Process& process, std::uint64_t name);
  void forget(std::uint64_t name);
  // Returns the names of processes that have ended, each once. Costs a system call if any process is watched.
  std::vector<std::uint64_t> ended();

 private:
  FileDescriptor all_, timer_, processes_;
  bool timer_set_ = false;
  std::unordered_map<std::uint64_t, FileDescriptor> watched_;
};

}  // namespace gossamer
