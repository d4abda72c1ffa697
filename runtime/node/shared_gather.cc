#include "runtime/node/shared_gather.h"

#include <linux/futex.h>
#include <poll.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <climits>
#include <ctime>

#include "base/check.h"
#include "base/process_watcher.h"

namespace gossamer {
namespace {

// The memory begins with the futex word, which counts the posts of all processes. Its lowest bit freezes the
// count, so all processes agree on which rounds are complete.
constexpr std::uint32_t kDisconnectedBit = 1;
constexpr std::uint32_t kOnePost = 2;
constexpr std::size_t kFirstSlotOffset = 64;  // keeps the word in a cache line of its own

void wake_all_sleepers(std::uint32_t& word) {
  ::syscall(SYS_futex, &word, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
}

// Returns false after the timeout or a signal.
bool sleep_while_equal(std::uint32_t& word, std::uint32_t value, std::chrono::nanoseconds timeout) {
  const auto seconds = std::chrono::floor<std::chrono::seconds>(timeout);
  const timespec limit{.tv_sec = seconds.count(), .tv_nsec = (timeout - seconds).count()};
  return ::syscall(SYS_futex, &word, FUTEX_WAIT, value, &limit, nullptr, 0) == 0 || errno == EAGAIN;
}

}  // namespace

struct SharedGather::Slot {
  std::size_t size;
  char bytes[kCapacity];
};

std::size_t SharedGather::memory_size(std::size_t processes) {
  return kFirstSlotOffset + 2 * processes * sizeof(Slot);
}

Result<SharedGather> SharedGather::create(std::span<const pid_t> processes) {
  GOSSAMER_TRY_ASSIGN(SharedMemory memory, SharedMemory::create(memory_size(processes.size())));
  return attach(std::move(memory), processes, 0);
}

Result<SharedGather> SharedGather::open(std::span<const pid_t> processes, std::size_t rank,
                                        const SharedHandle& handle) {
  GOSSAMER_TRY_ASSIGN(SharedMemory memory, SharedMemory::open(handle));
  return attach(std::move(memory), processes, rank);
}

Result<SharedGather> SharedGather::attach(SharedMemory memory, std::span<const pid_t> processes,
                                          std::size_t rank) {
  if (rank >= processes.size() || memory.bytes().size() != memory_size(processes.size()))
    return fail(Errc::invalid_argument, "the shared memory belongs to a node of another size");
  SharedGather gather;
  for (const pid_t process : processes) {
    GOSSAMER_TRY_ASSIGN(FileDescriptor watch, watch_process(process));
    gather.exits_.push_back(std::move(watch));
  }
  gather.memory_ = std::move(memory);
  gather.rank_ = rank;
  gather.process_ = ::getpid();
  return gather;
}

SharedGather::~SharedGather() {
  if (!memory_.bytes().empty() && process_ == ::getpid()) disconnect();
}

std::uint32_t& SharedGather::word() const {
  return *reinterpret_cast<std::uint32_t*>(memory_.bytes().data());
}

SharedGather::Slot& SharedGather::slot(std::size_t rank) const {
  return reinterpret_cast<Slot*>(memory_.bytes().data() + kFirstSlotOffset)[2 * rank + round_ % 2];
}

SharedGather::State SharedGather::state_of(std::uint32_t value) const {
  const std::uint32_t all_posts = round_ * static_cast<std::uint32_t>(exits_.size()) * kOnePost;
  if (static_cast<std::int32_t>(value - all_posts) >= 0) return State::complete;
  return (value & kDisconnectedBit) != 0 ? State::failed : State::waiting;
}

SharedGather::State SharedGather::state() const { return state_of(std::atomic_ref(word()).load()); }

void SharedGather::post(std::string_view message) {
  GOSSAMER_CHECK(message.size() <= kCapacity, "the message does not fit its slot");
  if (state() == State::waiting) disconnect();
  if (state() == State::failed) return;  // a slower process may still be reading the other slot
  ++round_;
  slot(rank_).size = message.copy(slot(rank_).bytes, kCapacity);
  const std::atomic_ref posts(word());
  std::uint32_t value = posts.load();
  do {
    if ((value & kDisconnectedBit) != 0) return;
  } while (!posts.compare_exchange_weak(value, value + kOnePost));
  if (state_of(value + kOnePost) == State::complete) wake_all_sleepers(word());
}

SharedGather::State SharedGather::wait(std::chrono::nanoseconds timeout) {
  // Each other process changes the word at most once before the round ends, so this repeats only that often.
  std::uint32_t value = 0;
  do {
    value = std::atomic_ref(word()).load();
    if (state_of(value) != State::waiting) return state_of(value);
  } while (sleep_while_equal(word(), value, timeout));
  if (any_has_exited()) disconnect();
  return state();
}

bool SharedGather::any_has_exited() const {
  return std::any_of(exits_.begin(), exits_.end(), [](const FileDescriptor& watch) {
    pollfd request{.fd = watch.number(), .events = POLLIN, .revents = 0};
    return ::poll(&request, 1, 0) > 0;
  });
}

std::vector<std::string_view> SharedGather::messages() const {
  GOSSAMER_CHECK(state() == State::complete, "the round is not complete");
  std::vector<std::string_view> all;
  for (std::size_t rank = 0; rank < exits_.size(); ++rank)
    all.emplace_back(slot(rank).bytes, std::min(slot(rank).size, kCapacity));
  return all;
}

void SharedGather::disconnect() {
  std::atomic_ref(word()).fetch_or(kDisconnectedBit);
  wake_all_sleepers(word());
}

}  // namespace gossamer
