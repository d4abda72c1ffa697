// Wakes a sleeping process after a write to shared memory.
//
// The owner calls will_sleep(), checks for events once more, and then waits on fd(). A writer calls ring()
// after updating the shared memory. ring() reads one shared word, and makes a system call only if the owner
// is asleep. The owner calls close() before it frees its memory.
#pragma once

#include <atomic>
#include <cstdint>
#include <type_traits>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/common/shared_memory.h"

namespace gossamer {

struct DoorbellHandle {
  SharedHandle word;             // shared memory that holds the Doorbell::State
  std::uint64_t descriptor = 0;  // write end of the pipe in the owner's process
  std::uint64_t device = 0;
  std::uint64_t inode = 0;
};
static_assert(std::has_unique_object_representations_v<DoorbellHandle>, "wire structs must have no padding");

class Doorbell {
 public:
  enum State : std::uint32_t { kAwake, kSleeping, kClosed };

  static Result<Doorbell> make();

  void will_sleep() { word().store(kSleeping); }
  void awake();
  void close() { word().store(kClosed); }
  int fd() const { return read_.number(); }
  DoorbellHandle handle() const;

 private:
  std::atomic<std::uint32_t>& word() const {
    return *reinterpret_cast<std::atomic<std::uint32_t>*>(memory_.bytes().data());
  }

  SharedMemory memory_;
  FileDescriptor read_;
  FileDescriptor write_;
  bool byte_pending_ = false;  // a wake-up byte was announced but is not in the pipe yet
};

// The doorbell of another process.
class RemoteDoorbell {
 public:
  // Errors: as for SharedMemory::open().
  static Result<RemoteDoorbell> open(const DoorbellHandle& handle);

  void ring();
  bool closed() const { return word().load() == Doorbell::kClosed; }

 private:
  std::atomic<std::uint32_t>& word() const {
    return *reinterpret_cast<std::atomic<std::uint32_t>*>(memory_.bytes().data());
  }

  SharedMemory memory_;
  FileDescriptor pipe_;
};

}  // namespace gossamer
