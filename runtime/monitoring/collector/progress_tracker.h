// Follows the phase and the speed of one peer, and fills in those parts of its StatusReport.
//
// Speeds come from the recent steps, so that they do not include compilation, a resumed job's past, or the
// exact start once that has ended.
//
// Performs no I/O. Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <string>

#include "base/clock.h"
#include "gossip/fragment_schedule.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

class ProgressTracker {
 public:
  // Totals so far.
  struct Counters {
    double seconds = 0;                       // training time, without evaluations
    double waited_s = 0;                      // the part of it in which the peer was blocked
    std::map<PeerId, Duration> sending = {};  // see ExchangeSession::sending_times()
  };

  // `clock` must outlive this object. `read` is called about once per second, by restart() and count_step().
  ProgressTracker(const Clock& clock, std::function<Counters()> read);

  RunPhase phase() const { return phase_; }
  void set_phase(RunPhase phase);
  // The seconds spent in each phase so far, by name. They add up to the age of this object.
  std::map<std::string, double> seconds_by_phase() const;

  // Sets the step at which the job will end, or 0 if that is unknown. INT64_MAX or more means no end.
  void set_total(std::uint64_t steps) { total_ = steps < std::uint64_t{INT64_MAX} ? steps : 0; }
  std::uint64_t total() const { return total_; }
  // Forgets the speed so far, and times the steps after `step`.
  void restart(std::uint64_t step);
  // Call when the job has completed `step` steps, the last with `compute_s` of computation. Steps are timed
  // in blocks of at least `period`, so that each includes an exchange. REQUIRES: restart() was called.
  void count_step(std::uint64_t step, double compute_s, std::uint64_t period);
  // The number of count_step() calls since restart().
  std::uint64_t counted_steps() const { return counted_steps_; }
  void add_loss(double loss);

  // Returns a report with the phase, the speed, the time left, and the mean loss since the previous call.
  // `exact_steps` is the length of the exact start.
  StatusReport take_report(std::uint64_t step, std::uint64_t exact_steps);

 private:
  struct Milestone {
    std::uint64_t step = 0;
    Time at;
  };
  struct Reading {
    std::uint64_t step = 0;
    Counters counters;
  };

  void add_speed(StatusReport& report) const;
  double seconds_left(const StatusReport& report, std::uint64_t exact_steps) const;

  const Clock& clock_;
  const std::function<Counters()> read_;

  RunPhase phase_ = RunPhase::starting;
  Time phase_began_;
  std::map<RunPhase, Duration> phase_times_;  // until `phase_began_`

  std::uint64_t total_ = 0;
  std::uint64_t counted_steps_ = 0;
  std::deque<Milestone> milestones_;  // many, so that the time left includes evaluations and checkpoints
  std::deque<Reading> readings_;      // at the latest milestones
  std::deque<double> compute_times_;  // of the latest steps, in seconds

  double loss_ = kUnknown;    // the mean of `losses_` values, or the last reported one
  std::uint64_t losses_ = 0;  // since the last report
};

// Returns the time left of `report`, corrected for the doublings of `fragments` after `round`. Each halves
// the time of a step, down to `shortest_step_s`.
double seconds_left_with_fragments(const StatusReport& report, const FragmentSchedule& fragments, Round round,
                                   std::uint64_t steps_per_round, double shortest_step_s);

}  // namespace gossamer
