// Keeps an asynchronous peer from running past the end of the job before the others' counts can reach it.
//
// If a step is faster than a message, the counts that a peer knows (step_counts.h) are many steps old. The
// peer therefore asks its partners for theirs, and takes at most a window of further steps until they answer.
// The window is a fraction of the steps that remain, so it delays only the end of a loop, by O(log steps)
// round trips.
//
// Nobody waits for a partner whose steps take longer than a message, because its count is known well enough.
// One that has not answered within a few round trips is frozen, and its count does not change either.
//
// This class does no I/O. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "base/clock.h"
#include "base/ids.h"

namespace gossamer {

class StepWindow {
 public:
  // The window at the end of a loop, in steps.
  static constexpr std::uint64_t kSmallest = 2;

  // Call after each step. `steps` is this peer's count, and `step_time` the time that it has computed.
  void count_step(std::uint64_t steps, Duration step_time, Time now);
  // Call after waiting for answers.
  void count_wait(Duration time);
  // `remaining` is the number of steps that each peer has left on average, and `hops` the number of messages
  // that a count may need to reach a peer.
  void resize(double remaining, std::size_t hops);

  // Returns whether to send a query to `partner` now. If so, it counts as sent.
  bool asks(PeerId partner, Time now);
  // Call for each message of a partner, which answers the query if it was sent after receiving that.
  // `known_steps` is this peer's count in the message, and `step_time` that of the partner, or 0.
  void receive(PeerId partner, std::uint64_t known_steps, Duration step_time, Time now);
  // The longest time for which the next step must wait for `partner`.
  Duration time_to_wait(PeerId partner) const;
  // The latest time that a query and its answer have spent in transit.
  Duration round_trip() const { return last_round_trip_; }

 private:
  struct Query {
    Time sent;
    // Counts only computing and waiting, so a peer that was frozen itself does not give up on the others.
    Duration unanswered{};
  };
  struct Partner {
    std::uint64_t asked_at = 0;     // this peer's count of steps at the last query
    std::uint64_t answered_at = 0;  // likewise, at the last query that was answered
    std::uint64_t paused_at = 0;    // likewise, after this peer was last suspended or blocked
    std::optional<Query> query;
    std::optional<Duration> round_trip;
    std::optional<Duration> step_time;  // of the partner

    // While this peer has paused, the others may have given up on it and have finished the job.
    bool is_outdated() const { return answered_at < paused_at; }
  };

  Duration patience(const Partner& partner) const;
  bool outruns_messages(Duration step_time, const Partner& partner) const;
  std::uint64_t size_for(const Partner& partner) const;

  std::map<PeerId, Partner> partners_;
  std::uint64_t size_ = kSmallest;
  std::uint64_t steps_ = 0;
  Duration step_time_{};
  Time last_step_;
  Duration last_round_trip_ = std::chrono::milliseconds(250);  // stands in for those that are unknown
};

}  // namespace gossamer
