// The order of the work on eager streams (fake_driver.cc), and a race checker. Not thread-safe.
//
// Eager work runs when it is enqueued, so a missing synchronization would not change any result. Instead,
// vector clocks record which work is known to precede which, and conflicting accesses must be ordered.
//
// Work that merely happens to be complete is not ordered, or else a poll by NCCL's watchdog, PyTorch's
// allocator or the engine's thread would hide a race in some runs. Besides streams and events, only these
// order two operations:
//
// - A blocking wait, for what the same thread enqueues afterwards. Autograd's threads count as the main
//   thread, whose waits also hold for PyTorch's calls in all other threads.
// - Gossamer's queries and waits, if both operations are its own. Its threads share their results.
// - The queries of PyTorch's allocator, for the block whose release they have delayed.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <list>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "tests/cuda/ptx.h"

namespace gossamer::testing::fake_cuda {

// A set of operations: the first ticks[stream] of each stream.
struct Clock {
  std::map<const void*, std::uint64_t> ticks;
  std::chrono::steady_clock::time_point end;  // when they are complete

  std::uint64_t of(const void* stream) const {
    const auto found = ticks.find(stream);
    return found == ticks.end() ? 0 : found->second;
  }
  bool includes(const Clock& other) const {
    return std::ranges::all_of(other.ticks, [&](const auto& at) { return at.second <= of(at.first); });
  }
  void join(const Clock& other) {
    for (const auto& [stream, tick] : other.ticks) ticks[stream] = std::max(ticks[stream], tick);
    end = std::max(end, other.end);
  }
};

// Who has called the driver.
struct Caller {
  static constexpr int kMainThread = 0, kWatchdog = -1;

  int thread = kMainThread;  // otherwise its ID
  bool is_pytorch = false;   // otherwise Gossamer or its transport
};

// How a caller learns that work is complete.
enum class Observation { query, wait };

class Timeline {
 public:
  // The work that is complete once `stream` is idle.
  Clock& clock(const void* stream) { return streams_[stream]; }

  // Returns the same clock, for a caller that is about to enqueue something.
  Clock& enqueue(Caller caller, const void* stream) {
    Clock& now = clock(stream);
    if (caller.thread == Caller::kMainThread || caller.is_pytorch) now.join(awaited_[Caller::kMainThread]);
    return now;
  }

  // Appends an operation on device memory, and aborts if it races. `name` must stay valid.
  void add(Caller caller, const void* stream, const char* name, std::span<const ptx::Access> accesses) {
    const Use use{stream, ++enqueue(caller, stream).ticks[stream], name, caller};
    last_ = use;
    for (const ptx::Access& access : accesses) {
      const auto first = split(access.begin), last = split(access.end);
      for (auto range = first; range != last; ++range) {
        auto& [write, reads] = range->second;
        check(write, "write", use, access.write);
        if (access.write)
          for (const Use& read : reads) check(read, "read", use, true);
        std::erase_if(reads, [&](const Use& read) { return read.stream == stream; });
        reads.push_back(use);
      }
      if (!access.write || first == last) continue;
      first->second = {use};
      history_.erase(std::next(first), last);
    }
  }

  // Notes that memory has returned to its allocator. Its next owner follows the work that the caller has
  // awaited, and also the work that it has queried if the release `was_delayed` for that.
  void release(Caller caller, const ptx::Access& block, bool was_delayed) {
    const Clock& complete = was_delayed ? observed_[caller.thread] : awaited_[caller.thread];
    const auto first = split(block.begin), last = split(block.end);
    for (auto range = first; range != last; ++range) {
      auto& [write, reads] = range->second;
      if (write.is_in(complete)) write = {};
      std::erase_if(reads, [&](const Use& read) { return read.is_in(complete); });
    }
  }

  // Performs the last operation, a copy to pinned memory. The bytes arrive once it is awaited.
  void download(std::byte* host, std::span<const std::byte> bytes) {
    copies_.push_back({last_, host, {bytes.begin(), bytes.end()}, true});
  }
  // Notes that the last operation reads pinned memory, which must not change until it is awaited.
  void upload(std::span<std::byte> host) {
    complete_copies([&](const PinnedCopy& copy) {
      const bool overlaps =
          copy.host < host.data() + host.size() && host.data() < copy.host + copy.bytes.size();
      return copy.download && overlaps && copy.use.is_in(clock(last_.stream));
    });
    copies_.push_back({last_, host.data(), {host.begin(), host.end()}, false});
  }

  // Later work on `stream` does not complete, nor does any that follows it. Null ends the stall.
  void stall(const void* stream) { stalled_ = {stream, stream ? clock(stream).of(stream) + 1 : 0}; }
  bool is_stalled(const Clock& work) const { return stalled_.stream && stalled_.is_in(work); }

  // Returns whether the main thread has waited for `work`.
  bool was_awaited(const Clock& work) { return awaited_[Caller::kMainThread].includes(work); }

  // Returns whether the caller may rely on `work` being complete.
  bool was_seen(Caller caller, const Clock& work) {
    Clock known = caller.is_pytorch ? observed_[caller.thread] : observed_by_gossamer_;
    known.join(awaited_[Caller::kMainThread]);
    return known.includes(work);
  }

  // Returns whether `work` is complete, and if so notes that the caller knows.
  bool observe(Caller caller, const Clock& work, Observation kind) {
    if (is_stalled(work) || std::chrono::steady_clock::now() < work.end) return false;
    if (caller.thread == Caller::kWatchdog) return true;
    const bool waits = kind == Observation::wait;
    if (waits) awaited_[caller.thread].join(work);
    if (waits || caller.is_pytorch) observed_[caller.thread].join(work);
    if (!caller.is_pytorch) observed_by_gossamer_.join(work);
    complete_copies([&](const PinnedCopy& copy) {
      const Caller owner = copy.use.caller;
      const bool concerns_owner =
          owner.is_pytorch == caller.is_pytorch || (waits && owner.thread == caller.thread);
      return concerns_owner && copy.use.is_in(work);
    });
    return true;
  }

 private:
  struct Use {
    const void* stream = nullptr;
    std::uint64_t tick = 0;
    const char* name = "";
    Caller caller;

    bool is_in(const Clock& work) const { return work.of(stream) >= tick; }
  };
  struct History {
    Use write;
    std::vector<Use> reads;  // the last one of each stream
  };
  struct PinnedCopy {
    Use use;
    std::byte* host;
    std::vector<std::byte> bytes;
    bool download;
  };

  [[noreturn]] static void report(const std::string& race) {
    std::fprintf(stderr, "race on the fake GPU: %s\n", race.c_str());
    std::abort();
  }

  bool is_ordered_by_host(const Use& earlier, Caller caller) {
    if (earlier.is_in(awaited_[caller.thread])) return true;
    return !caller.is_pytorch && !earlier.caller.is_pytorch && earlier.is_in(observed_by_gossamer_);
  }

  void check(const Use& earlier, const char* verb, const Use& use, bool writes) {
    Clock& now = clock(use.stream);
    if (earlier.is_in(now)) return;
    if (!is_ordered_by_host(earlier, use.caller))
      report(std::string(use.name) + (writes ? " writes" : " reads") + " what " + earlier.name +
             " on another stream may still " + verb);
    // The stream inherits only the dependency that it needs. What else the caller knows depends on timing.
    now.ticks[earlier.stream] = earlier.tick;
  }

  std::map<std::uint64_t, History>::iterator split(std::uint64_t address) {
    return history_.try_emplace(address, std::prev(history_.upper_bound(address))->second).first;
  }

  template <class Predicate>
  void complete_copies(const Predicate& is_complete) {
    std::erase_if(copies_, [&](const PinnedCopy& copy) {
      if (!is_complete(copy)) return false;
      if (copy.download) std::ranges::copy(copy.bytes, copy.host);
      if (!std::equal(copy.bytes.begin(), copy.bytes.end(), copy.host))
        report("pinned memory has changed during its upload");
      return true;
    });
  }

  std::map<const void*, Clock> streams_;
  std::map<int, Clock> awaited_;   // by thread
  std::map<int, Clock> observed_;  // likewise, including PyTorch's queries
  Clock observed_by_gossamer_;
  std::map<std::uint64_t, History> history_{{0, {}}};  // by the first address of a range
  std::list<PinnedCopy> copies_;
  Use last_, stalled_;
};

}  // namespace gossamer::testing::fake_cuda
