// Measures the time and the network traffic that one process has spent on training.
//
// The counters of a session (the process's connection to the other peers) are not enough for that. They
// restart at zero when the process rejoins the run or resumes from a checkpoint, and they include the cost of
// evaluating the model. This class carries the totals over, and subtracts evaluations. If the model is on a
// GPU, the waiting time is that of the GPU.
//
// For each session, call attach(), then start() when training begins, and detach() if the session is lost.
//
// Not thread-safe.
#pragma once

#include <functional>
#include <optional>

#include "base/clock.h"
#include "base/result.h"
#include "base/state_archive.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/monitoring/collector/device_timer.h"

namespace gossamer {

class TrainingCounters {
 public:
  struct EvaluationCost {
    Duration time{};
    std::uint64_t bytes_sent = 0;
  };

  // The references must outlive this object.
  TrainingCounters(const Clock& clock, DeviceTimer& device) : clock_(clock), device_(device) {}

  // `read_session` returns the counters of the new session, and must stay callable until detach().
  void attach(std::function<SessionStats()> read_session);
  // Restarts the clock, so that the time to set up the session counts neither as training nor as waiting.
  void start();
  // Keeps the totals for the next session. A failed attempt to rejoin, in which this process never became a
  // member, adds nothing to them. REQUIRES: !evaluating().
  void detach(bool is_member);
  // From detach() until the next start(): the training time at which the session was lost, in seconds.
  std::optional<double> detached_at() const;

  // The training time in seconds: in total, and before the current session.
  double elapsed() const;
  double earlier_seconds() const { return earlier_.seconds; }
  // The counters of the current session without evaluations. All zero if there is no session.
  SessionStats session_stats() const;
  // The same, plus the totals of earlier sessions and of a loaded checkpoint.
  SessionStats total_stats() const;
  // Implements Reporter::compute_clock(), given how long the session has waited in total.
  Time compute_clock(Duration session_wait) const;
  // The step from which the totals count. It is not 0 if the run has resumed without its counters.
  std::uint64_t counted_from() const { return counted_from_; }
  void set_counted_from(std::uint64_t step) { counted_from_ = step; }

  // Adds the compute time of a step.
  void add_compute_time(Duration time);
  Duration compute_time() const { return compute_time_; }
  Duration last_compute_time() const { return last_compute_time_; }
  // The number of micro-batches that this peer has computed in its last step.
  std::uint64_t last_micro_batches() const { return last_micro_batches_; }
  void set_last_micro_batches(std::uint64_t count) { last_micro_batches_ = count; }

  // Stops the clock once the GPU has completed the steps so far. Traffic still counts as training, because
  // earlier exchanges may be in flight.
  void begin_evaluation();
  // Attributes all further traffic to the evaluation. REQUIRES: evaluating().
  void begin_evaluation_traffic();
  // Resumes counting, and returns what was left out. REQUIRES: evaluating(), and a session is attached.
  EvaluationCost end_evaluation();
  bool evaluating() const { return evaluation_.has_value(); }
  bool has_evaluation_traffic() const { return evaluation_ && evaluation_->has_traffic; }

  // Calls `work`, whose duration counts neither as training nor as waiting, and returns its result.
  Result<> untimed(const std::function<Result<>()>& work);
  // Does the same for work that has ended, took `elapsed_s`, and has `waited` for a part of that.
  void leave_out(double elapsed_s, Duration waited);

  // Write and read the totals in a checkpoint. Errors: corrupt.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

 private:
  struct Totals {
    double seconds = 0;
    std::uint64_t rounds = 0;
    std::uint64_t bytes_sent = 0;
    std::uint64_t bytes_received = 0;
    Duration waited{};
  };

  struct OpenEvaluation {
    Time since;
    Time compute_clock;   // stands still until the evaluation ends
    SessionStats frozen;  // host_stats() when the evaluation or its traffic began
    bool has_traffic = false;
  };

  SessionStats host_stats() const;
  Totals totals() const;

  const Clock& clock_;
  DeviceTimer& device_;
  Duration earlier_device_wait_{};              // DeviceTimer::waited() at the start of the session
  std::function<SessionStats()> read_session_;  // empty without a session
  Time started_;                                // moves forward by the duration of each evaluation
  std::uint64_t counted_from_ = 0;
  Totals earlier_;                  // of earlier sessions, or from a checkpoint
  std::optional<Totals> detached_;  // set from detach() until the next start()
  Duration compute_time_{};
  Duration last_compute_time_{};
  std::uint64_t last_micro_batches_ = 1;

  std::optional<OpenEvaluation> evaluation_;
  Totals excluded_;             // what evaluations have added to the current session's counters
  Duration evaluation_time_{};  // what all evaluations have taken, apart from their waits
};

}  // namespace gossamer
