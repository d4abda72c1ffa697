// Virtual time: the event queue and the peers' clocks.
//
// Events run on the caller's thread in time order, with ties broken by insertion order. A run is therefore a
// pure function of its seed, which tests verify by comparing trace hashes.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <initializer_list>
#include <limits>
#include <map>
#include <utility>
#include <vector>

#include "base/virtual_clock.h"

namespace gossamer::sim {

// Order-dependent hash of the recorded events.
class Trace {
 public:
  // The first word of a record.
  enum Kind : std::uint64_t {
    kMessageSent = 1,
    kMessageDelivered = 2,
    kPeerResumed = 3,
    kPeerEnded = 4,
    kMembershipNoticed = 5,
    kControlMessageSent = 6,
    kPeerAdmitted = 7,
  };

  void record(std::initializer_list<std::uint64_t> words) {
    for (const std::uint64_t word : words) {
      hash_ = (hash_ ^ word) * 0x9E3779B97F4A7C15u;
      hash_ ^= hash_ >> 29;
    }
  }
  std::uint64_t hash() const { return hash_; }

 private:
  std::uint64_t hash_ = 0x243F6A8885A308D3u;
};

class EventQueue {
 public:
  // Time starts at one second, so that a clock never reads zero.
  static constexpr Time kStart{1'000'000'000};
  static constexpr Time kNever{std::numeric_limits<std::int64_t>::max()};

  Time now() const { return now_; }
  // Schedules an event. Times in the past are clamped to now().
  void at(Time when, std::function<void()> what) {
    queue_[std::max(when, now_)].events.push_back(std::move(what));
  }

  bool empty() const { return queue_.empty(); }
  std::uint64_t executed() const { return executed_; }
  Time next() const { return queue_.begin()->first; }

  // Runs the next event. REQUIRES: not empty.
  void step() {
    now_ = next();
    Moment& moment = queue_.begin()->second;
    const std::function<void()> what = std::move(moment.events[moment.executed++]);
    if (moment.executed == moment.events.size()) queue_.erase(queue_.begin());
    ++executed_;
    what();
  }

  Trace& trace() { return trace_; }
  const Trace& trace() const { return trace_; }

 private:
  // The events of one time. On a uniform network, those of all peers coincide.
  struct Moment {
    std::vector<std::function<void()>> events;
    std::size_t executed = 0;
  };

  Time now_ = kStart;
  std::uint64_t executed_ = 0;
  std::map<Time, Moment> queue_;
  Trace trace_;
};

// The clock of one peer: virtual time plus `offset`, running fast or slow by `drift` (2e-5 is 20 ppm).
class PeerClock final : public VirtualClock {
 public:
  // `sleep` suspends the peer for the given virtual time. Only a clock that is never slept on may omit it.
  PeerClock(const EventQueue& queue, Duration offset, double drift, std::function<void(Duration)> sleep = {})
      : queue_(queue), offset_(offset), drift_(drift), sleep_(std::move(sleep)) {}

  Time now() const override { return shown(queue_.now()); }
  void sleep(Duration length) const override { sleep_(length); }
  Time shown(Time virtual_time) const {
    return virtual_time + offset_ +
           Duration(static_cast<std::int64_t>(static_cast<double>(virtual_time.ns) * drift_));
  }
  // Returns the earliest virtual time at which this clock reads at least `local`, or kNever.
  Time when(Time local) const {
    constexpr std::int64_t kNever = std::numeric_limits<std::int64_t>::max();
    if (local.ns > kNever / 2) return {kNever};
    Time guess{static_cast<std::int64_t>(static_cast<double>(local.ns - offset_.count()) / (1 + drift_))};
    // Correct for rounding in the division.
    while (shown(guess) < local) guess.ns += 1;
    return guess;
  }

 private:
  const EventQueue& queue_;
  Duration offset_;
  double drift_;
  std::function<void(Duration)> sleep_;
};

}  // namespace gossamer::sim
