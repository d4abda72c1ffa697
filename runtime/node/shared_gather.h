// An all-gather of short messages between the processes of one host, which carries their node barriers.
//
// It uses one anonymous memory file, so a crash leaves nothing behind, and other users cannot open it. A
// process that waits sleeps on a futex. Each process has two slots, which it uses in turn: it can post
// message n + 2 only after all have posted message n + 1, and have therefore read all messages n.
//
// Once a process has disconnected or exited, every round that is not complete fails, in all processes.
//
// Not thread-safe, except for disconnect().
#pragma once

#include <sys/types.h>

#include <chrono>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "transports/common/shared_memory.h"

namespace gossamer {

class SharedGather {
 public:
  // The longest message in bytes. Pages that no message has reached take no memory.
  static constexpr std::size_t kCapacity = std::size_t{256} << 10;

  enum class State { waiting, complete, failed };

  // Local rank 0 creates the memory, and the others open its handle(). `processes` has the IDs of all, by
  // local rank. Errors: those of SharedMemory and watch_process().
  static Result<SharedGather> create(std::span<const pid_t> processes);
  static Result<SharedGather> open(std::span<const pid_t> processes, std::size_t rank,
                                   const SharedHandle& handle);

  SharedGather(SharedGather&&) = default;
  ~SharedGather();  // disconnects, except in a child of fork()

  const SharedHandle& handle() const { return memory_.handle(); }

  // Begins a round without blocking. Abandoning a round that is still waiting disconnects.
  void post(std::string_view message);

  // That of the latest round.
  State state() const;

  // Blocks while that round is waiting, until the timeout or a signal. Then looks for exited processes.
  State wait(std::chrono::nanoseconds timeout);

  // The messages of a complete round, by local rank. They are valid until the next post().
  std::vector<std::string_view> messages() const;

  void disconnect();

 private:
  struct Slot;

  SharedGather() = default;
  static Result<SharedGather> attach(SharedMemory memory, std::span<const pid_t> processes, std::size_t rank);
  static std::size_t memory_size(std::size_t processes);

  std::uint32_t& word() const;
  Slot& slot(std::size_t rank) const;
  State state_of(std::uint32_t value) const;
  bool any_has_exited() const;

  SharedMemory memory_;
  std::vector<FileDescriptor> exits_;  // from watch_process(), by local rank
  std::size_t rank_ = 0;
  pid_t process_ = 0;
  std::uint32_t round_ = 0;  // how often this process has posted; it may wrap around
};

}  // namespace gossamer
