// Collects the metrics of one peer, and gets them into the run's output directory.
//
// Every peer has a Reporter. It sends a *record* (loss, throughput, traffic and logged scalars) for each
// interval of steps, an *incident* for each fault or recovery, and a *summary* at the end. The receiver is
// the *aggregator*: rank 0, or its successor after a failure, whose Reporter also writes the files. No
// training step waits for the aggregator.
//
// This class connects the training loop and the peer's ExchangeSession to the parts that do the work:
//   TrainingCounters   time and traffic, across sessions and without evaluations
//   IntervalMetrics    when a record is due, and what it contains
//   MetricsDelivery    sending, and resending when the aggregator changes
//   StatusReports      a report per second, to identify stragglers and deadlocks
//   AggregatorRole     receiving, writing and displaying, on the aggregator
//
// Register it as the session's observer, and call it in this order:
//
//   begin(session); started(step, taken);
//   for each step:
//     count_step(...); log(...); waiting();
//     if (due(step)) { record(step, learning_rate); add_sketch(...); }
//   stop_clock(); stop_counters(); write_results(...);
//
// In all methods, `step` is the step of the job, and `taken` is the number of steps that this peer has
// computed. They differ if asynchronous peers share the job's steps.
//
// Not thread-safe. The session calls its observer on the thread that has called the session.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/layout.h"
#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/aggregator_role.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/metrics_delivery.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/monitoring/collector/status_reports.h"
#include "runtime/monitoring/collector/training_counters.h"
#include "runtime/monitoring/metrics/speedup_estimate.h"
#include "runtime/session/session.h"

namespace gossamer {

// If several processes of a node form one peer: the totals of all but this one.
struct NodeCounts {
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double correction_norm = 0;  // 2-norm of their last mixing corrections
};

class Reporter final : public SessionObserver {
 public:
  // The references must outlive this object.
  Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
           const Clock& clock, Log& log);

  // ---- Starting and rejoining.

  // Calls `choose` on rank 0 to create the output directory. The other peers block until they have its path.
  // Call it before begin(), on all initial peers or on none. A rejoining peer can always call it, and fails
  // with timed_out if no member sends the path within timeouts.join.
  Result<> share_directory(ExchangeSession& session, const std::function<Result<std::string>()>& choose);
  // The output directory. Empty if no files are written.
  const std::string& directory() const { return setup_.out; }

  // Call between ExchangeSession::join() and ExchangeSession::start(). `resumed` is the step of the loaded
  // checkpoint, up to which existing records are kept. Fails on rank 0 if it cannot use the directory.
  Result<> begin(ExchangeSession& session, std::optional<std::uint64_t> resumed = {});
  // Starts the clock. Call after ExchangeSession::start().
  void started(std::uint64_t step, std::uint64_t taken);
  // Releases the session and the role of the aggregator. Call begin() to continue with a new session.
  void detach();

  // Write and read the counters in a checkpoint. Call load() after started(). Errors: corrupt.
  void save(Writer& to) const;
  Result<> load(Reader& from);

  // ---- Steps and records.

  // Counts a completed step. `loss` may be NaN. `computed` is its compute time, without session calls.
  void count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed);
  // Adds that step to the estimate of gossip's speedup over all-reduce, which the aggregator logs. `members`
  // is the current number of peers. Call it in one process of each peer.
  void time_step(std::size_t members);
  // Moves on to a later step of an asynchronous job, which other peers have reached. Ignores earlier ones.
  void advance_to(std::uint64_t step);
  // Records a scalar at the current step. Ignores NaN. The name "loss" adds to the mean training loss.
  void log(std::string_view name, double value);

  // Whether a record is due after `step` steps. Equal on all peers, unless they are asynchronous.
  bool due(std::uint64_t step) const { return intervals_.due(step); }
  // Ends the interval with a record, which is sent once it is closed and has its sketch.
  void record(std::uint64_t step, double learning_rate);
  // Completes the oldest record that has no sketch. A count sketch is a small random projection of the
  // model, from which the aggregator estimates the distance between the peers' models.
  void add_sketch(std::vector<double> sketch);
  // Closes the open record now. With ReporterSetup::defer_records, the next step would otherwise do so.
  void send_row();
  // The step of the last record.
  std::uint64_t last_row() const { return intervals_.last_record_step(); }
  // Sets totals that are added to later records and to the summary.
  void set_node_counts(const NodeCounts& others) { node_counts_ = others; }

  // ---- Time and traffic.

  // Training time in seconds, including the time before a checkpoint, but not that of evaluations.
  double elapsed() const { return counters_.elapsed(); }
  // The number of epochs after `step` steps, or 0 if the length of an epoch is unknown.
  double epoch(std::uint64_t step) const { return setup_.length.epoch_at(step); }
  // The current session's counters without those of evaluations.
  SessionStats training_stats() const { return counters_.session_stats(); }
  // The same, plus those of this process's earlier sessions and of the run before a checkpoint.
  SessionStats stats() const { return counters_.total_stats(); }
  // The step from which the run's time and traffic count. A joining peer learns it from a member.
  std::uint64_t counted_from() const { return counters_.counted_from(); }
  void set_counted_from(std::uint64_t step) { counters_.set_counted_from(step); }
  // The root mean square distance of the models from their average. NaN except on the aggregator.
  double consensus_distance() const { return aggregator_.consensus_distance(); }

  // The cost of an evaluation is recorded apart from that of training. Its time counts from the first call,
  // and its traffic from the second, which comes once the exchanges of earlier steps are complete.
  void begin_evaluation() { counters_.begin_evaluation(); }
  void begin_evaluation_traffic() { counters_.begin_evaluation_traffic(); }
  void end_evaluation();
  bool evaluating() const { return counters_.evaluating(); }
  // Calls `work`, whose duration counts neither as training nor as waiting.
  Result<> untimed(const std::function<Result<>()>& work) { return counters_.untimed(work); }

  // ---- Messages and incidents.

  // Handles pending messages and changes of the aggregator, without blocking. Call it between steps; the
  // session calls it while blocked. Errors: corrupt; on the aggregator also timed_out if all peers are
  // deadlocked, and diverged if models that must be identical differ.
  Result<> waiting() override;
  // Logs an event of the session, and records it as an incident.
  void event(const Event& event) override;
  // Records the outcome of a checkpoint. `error` is empty on success.
  void checkpoint_completed(std::uint64_t step, const std::string& error);
  // Records that training has resumed from the checkpoint at `step`.
  void resumed(std::uint64_t step);
  // Records why this peer exits early, and clears the status line so that the error can be printed.
  void failed(const Error& reason);

  // ---- Finishing.

  // Fixes the times of the summary. Call it before ExchangeSession::finish().
  void stop_clock();
  // Fixes the traffic of the summary. Call it after ExchangeSession::finish().
  void stop_counters() { final_stats_ = stats(); }
  // A sentence on whether gossip was faster than all-reduce, as of stop_clock(). May be empty.
  const std::string& final_speedup_estimate() const { return final_speedup_estimate_; }
  // This peer's totals up to its last step.
  PeerSummary summary() const;
  // Sends this peer's summary, and blocks until the aggregator has written the results. Call it once the
  // final model is on disk. Fails if the session does.
  Result<> write_results(const FinalResults& results);
  // For a run that is stopped early: makes the aggregator write the remaining records. Call it after
  // ExchangeSession::leave(), which waits for the messages of all peers. Errors are only logged.
  void write_last_records();
  // Whether the output directory has received a summary since the first begin(). It tells a peer that cannot
  // rejoin that the others have finished without it.
  bool run_finished() const;

 private:
  bool interrupted() override { return setup_.interrupted && setup_.interrupted(); }

  Result<> receive_directory(ExchangeSession& session);
  std::optional<IntervalRecord> read_counters(std::uint64_t step) const;
  bool logs_to_summary() const { return final_stats_ && setup_.defer_records; }
  void log_speedup_estimate(const std::string& text);

  void membership_changed(const Event& event);
  void log_membership_change(const Event& event);
  double incident_time() const;
  void add_incident(Incident incident);

  Result<> take_over_as_aggregator();
  void start_aggregator();
  Result<> exchange_status_reports(PeerId aggregator);
  Result<> announce_written();

  const RunConfig& run_;
  ReporterSetup setup_;
  const Clock& clock_;
  Log& log_;

  TrainingCounters counters_;
  IntervalMetrics intervals_;
  MetricsDelivery delivery_;
  AggregatorRole aggregator_;
  std::optional<StatusReports> status_reports_;      // set while there is a session
  std::optional<SpeedupEstimate> speedup_estimate_;  // set if the run gossips

  ExchangeSession* session_ = nullptr;  // null before begin() and after detach()
  PeerId rank_ = 0;
  bool has_started_ = false;
  NodeCounts node_counts_;
  std::vector<Event> early_changes_;  // membership changes before begin(), when there is no aggregator yet

  // The end of the run.
  double final_seconds_ = 0;
  Duration final_waited_{};
  std::string final_speedup_estimate_;
  std::optional<SessionStats> final_stats_;      // set by stop_counters()
  std::map<std::string, double> final_scalars_;  // logged after that
  bool results_written_ = false;
  std::optional<std::int64_t> initial_summary_time_;  // of summary.json at the first begin(); 0 if absent
};

}  // namespace gossamer
