// Turns the losses and scalars that one peer logs into records, one for each reporting interval of steps.
//
// A record passes through three stages:
//   1. open_record() ends the interval and reads the counters. The record still accepts logged values,
//      because a training loop usually logs a step's results after that step.
//   2. close_record(), or the next step, fills in the mean loss and the logged values.
//   3. take_ready() returns it, once add_sketch() has supplied the sketch of the model, which a GPU may
//      compute several steps later.
//
// A scalar that is logged in every step is averaged over the interval. One that is logged occasionally keeps
// its step, and gets an additional record without a sketch (IntervalRecord::logged_only).
//
// Performs no I/O. Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/state_archive.h"
#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

class IntervalMetrics {
 public:
  struct Options {
    std::uint64_t interval_steps = 0;  // 0 chooses the interval automatically
    std::uint64_t total_steps = 0;     // 0 if unknown
    std::size_t batch_size = 0;        // 0 if unknown
    bool asynchronous = false;         // the job's step may repeat or jump
    // If false, open_record() closes the record at once, and all scalars of log() are averaged.
    bool defer_records = false;
  };

  // Returns a record for `step` with the current time and traffic, or no value while they are unavailable.
  using ReadCounters = std::function<std::optional<IntervalRecord>(std::uint64_t step)>;

  IntervalMetrics(const Options& options, ReadCounters read_counters);

  // ---- Progress. `step` is that of the job, and `taken` is the number of steps that this peer has computed.
  // They differ if asynchronous peers share the job's steps.

  // Begins an interval when training starts or resumes.
  void start(std::uint64_t step, std::uint64_t taken);
  // Sets the training time, in seconds, from which the throughput of the current interval is measured.
  void set_start_time(double seconds) { interval_start_.seconds = seconds; }
  // Moves on to `step` and closes the open record. Does nothing unless `step` is later than step().
  void advance_to(std::uint64_t step);
  void set_steps_taken(std::uint64_t taken) { steps_taken_ = taken; }
  std::uint64_t step() const { return step_; }
  std::uint64_t steps_taken() const { return steps_taken_; }

  // ---- Values of the current step. None may be NaN.

  void add_loss(double loss);
  void log(std::string_view name, double value);
  // Like log(), but the value is never averaged with those of other steps.
  void log_evaluation(std::string_view name, double value);
  // Like log_evaluation(), but the values of one step are summed.
  void add_evaluation_cost(std::string_view name, double cost);

  // ---- Records.

  // Whether an interval ends at `step`. The result is equal on all peers, unless they are asynchronous.
  bool due(std::uint64_t step) const;
  // The step of the last open_record() or start().
  std::uint64_t last_record_step() const { return interval_start_.step; }
  // Replaces the open record, if there is one. REQUIRES: the counters are available.
  void open_record(std::uint64_t step, double learning_rate);
  // Reads the time and the traffic again for the record of the current step, if it has one that is not
  // closed.
  void update_costs();
  // Does nothing if no record is open.
  void close_record();
  // Completes the oldest record that lacks a sketch. REQUIRES: there is one.
  void add_sketch(std::vector<double> sketch, messages::Observation observation = {});
  // Removes and returns the closed records, in step order, up to the first that lacks its sketch.
  std::vector<messages::Record> take_ready();

  // Write and read the current interval in a checkpoint. Call load() after start(). Errors: corrupt.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

 private:
  using ValuesByStep = std::map<std::uint64_t, std::vector<double>>;

  struct IntervalStart {
    std::uint64_t step = 0;
    std::uint64_t steps_taken = 0;
    double seconds = 0;
  };

  std::uint64_t interval_at(std::uint64_t step) const;
  void remember_counters();
  void average_if_frequent(std::string_view name, ValuesByStep& values) const;
  void add_to_records(const std::string& name, const ValuesByStep& values);

  const Options options_;
  const ReadCounters read_counters_;
  std::uint64_t step_ = 0;
  std::uint64_t steps_taken_ = 0;
  IntervalStart interval_start_;
  IntervalStart record_start_;  // where the interval of the last record began

  // What has been logged since the last record was closed, which was that of `closed_step_`.
  std::uint64_t closed_step_ = 0;
  double loss_sum_ = 0;
  std::uint64_t loss_count_ = 0;
  std::map<std::string, ValuesByStep> scalars_;
  std::map<std::string, ValuesByStep> evaluations_;
  std::map<std::uint64_t, IntervalRecord> extra_records_;  // the counters at the steps of those values

  std::optional<messages::Record> open_;
  std::deque<messages::Record> closed_;
};

}  // namespace gossamer
