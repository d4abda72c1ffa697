// Reporter collects the metrics of one peer and delivers them to the run's output directory. A peer is one
// replica of the model in a distributed training run, and is identified by a number, its rank. It
// communicates through an ExchangeSession. The members are the peers that currently take part. In an elastic
// run, peers may fail and join while the others continue.
//
// A Reporter produces five kinds of data:
//   - A status report says what the peer is doing now. The Reporter also shows it as a status line.
//   - A record, also called a row, holds the loss, throughput, traffic and logged values of an interval of
//     steps.
//   - An incident describes a notable event, such as a failure, a join or a checkpoint.
//   - The summary holds the peer's totals at the end of the run.
//   - The account divides all time and traffic of the process by their use; see accountant.h.
//
// It sends them to the aggregator, the peer whose Reporter writes the files. That is initially rank 0. If an
// elastic run loses its aggregator, the member with the lowest rank takes over. Sending a record does not
// wait for the aggregator to handle it.
//
// Set SessionOptions::observer to the Reporter, and call ExchangeSession::join(). Typical use after that,
// without error handling:
//
//   reporter.share_directory(session, choose);  // optional
//   reporter.begin(session);
//   session.start(...);
//   reporter.started(step, taken);
//   for (...) {
//     ...                                       // train for one step
//     reporter.count_step(step, taken, loss, computed, micro_batches);
//     reporter.time_step(members, shares_since);
//     reporter.log(name, value);                // optional
//     if (reporter.due(step)) {
//       reporter.record(step, learning_rate);
//       reporter.add_sketch(sketch);            // now or in a later step
//     }
//     reporter.waiting();
//   }
//   reporter.stop_clock();
//   session.finish(...);
//   reporter.stop_counters();
//   reporter.write_results(results);
//   session.leave();
//
// `taken` is the number of steps that this peer has completed, and `step` is the progress of the whole run.
// They are equal unless the run is asynchronous. There, `step` may follow the mean count of all peers, so
// that a fast peer repeats some values and a slow peer skips some. See
// runtime/worker/progress/job_progress.h.
//
// Not thread-safe. The session calls waiting() and event() on the thread that is inside a session call.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/layout.h"
#include "base/log.h"
#include "base/state_archive.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/aggregator_role.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/metrics_delivery.h"
#include "runtime/monitoring/collector/progress_tracker.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/monitoring/collector/status_reports.h"
#include "runtime/monitoring/collector/training_counters.h"
#include "runtime/monitoring/metrics/speedup_estimate.h"
#include "runtime/monitoring/report/progress_display.h"
#include "runtime/session/session.h"

namespace gossamer {

// A node is a group of processes that act as one peer, each of which exchanges one slice of the model.
// NodeCounts holds the combined counters of the node's other processes.
struct NodeCounts {
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double correction_norm = 0;  // 2-norm of the last change to their slices by averaging with other peers
  std::uint64_t all_bytes_sent = 0;  // see Reporter::stats()
  std::uint64_t all_bytes_received = 0;
};

class Reporter final : public SessionObserver {
 public:
  // `run`, `topology`, `clock` and `log` must outlive this object.
  Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
           const Clock& clock, Log& log);

  // ---- Starting and rejoining.

  // Sets directory(). Rank 0 calls `choose`, which must create the directory and return its path, and sends
  // the path to the other peers. They block until it arrives, unless they already have a directory, and
  // create the directory on their own hosts (but see ReporterSetup::own_out). Call it before begin(), on all
  // initial peers or on none.
  //
  // A peer that joins a run in progress may call it in either case, and never calls `choose`. It fails with
  // Errc::timed_out if it has no path after RunConfig::timeouts.join. Errors of `choose`, the session and the
  // file system are returned on the peer where they occur.
  Result<> share_directory(ExchangeSession& session, const std::function<Result<std::string>()>& choose);

  // Returns the output directory, which is initially ReporterSetup::out. Empty if no files are written.
  const std::string& directory() const { return setup_.out; }

  // Attaches `session`, which must remain valid until detach() or the last use of this object. Call it
  // between ExchangeSession::join() and ExchangeSession::start().
  //
  // At the start of a run, rank 0 locks the output directory and opens its files, and returns an error if it
  // cannot. To keep the existing records up to a loaded checkpoint, pass the checkpoint's step as `resumed`.
  // Otherwise, they are discarded.
  Result<> begin(ExchangeSession& session, std::optional<std::uint64_t> resumed = {});

  // Starts measuring this session's training time, and begins an interval at `step`. Call it after begin()
  // and ExchangeSession::start().
  void started(std::uint64_t step, std::uint64_t taken);

  // Stops using the session, which must still exist. Ends any evaluation, and stops acting as the aggregator.
  // To rejoin, call begin() and started() with a new session. The time and traffic so far are carried over.
  void detach();

  // Write and read this object's part of a checkpoint: the total time and traffic, and the start and the
  // accumulated loss of the current interval. Other logged values and unsent records are not saved. Call
  // load() after started(). It returns Errc::corrupt if the data is invalid.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

  // ---- Steps and records.

  // Counts a completed step, which `step` and `taken` already include. Calls advance_to(step), and adds
  // `loss` to the interval's mean unless it is NaN. `computed` is the step's compute time, without session
  // calls. This method subtracts from it the time of any evaluations since the previous step.
  // `micro_batches` is the number that this peer has computed in the step.
  void count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed,
                  std::uint64_t micro_batches);

  // Adds the step of the last count_step() to the speedup estimate, which the aggregator logs. The estimate
  // compares the speed of gossip (averaging models with neighbouring peers) with that of all-reduce
  // (averaging the gradients of all peers). `members` is the current number of members. Call it in one
  // process of each peer. Does nothing if the run has one peer or does not exchange models.
  // `shares_since` is the first step with the shares of micro-batches that this one has had.
  void time_step(std::size_t members, std::uint64_t shares_since);

  // Closes the open record (see record()) and makes `step` the current step, without counting any work by
  // this peer. Does nothing unless `step` is later than the current step.
  void advance_to(std::uint64_t step);

  // Logs a value at the current step. Ignores NaN. Values of the same name are normally averaged over the
  // interval; see interval_metrics.h and ReporterSetup::defer_records for the exceptions. A value that is
  // logged during an evaluation is never averaged with those of other steps.
  //
  // Some names are special. "loss" adds to the mean training loss. "test_loss" and "accuracy" keep their last
  // value instead of the mean. "agreement" is also passed to SpeedupEstimate::set_agreement().
  void log(std::string_view name, double value);

  // Returns true if an interval ends at `step`, so that the caller should call record(). The result is the
  // same on all peers, unless the run is asynchronous.
  bool due(std::uint64_t step) const { return intervals_.due(step); }

  // Ends the interval and creates its record, even if none is due. The record is open, which means that it
  // still accepts logged values. By default, this call then closes it. With ReporterSetup::defer_records, it
  // stays open until the step advances or send_row() is called, and another record() in that time replaces
  // it. A record is sent once it is closed and add_sketch() has been called for it.
  // REQUIRES: a session is attached.
  void record(std::uint64_t step, double learning_rate);

  // Adds `sketch` to the oldest record that has none. A sketch is a small random projection of the model,
  // from which the aggregator estimates the distance between the peers' models. Call it once for each
  // record(), because a record without a sketch also holds back all later records.
  // REQUIRES: there is such a record, and `sketch` is not empty.
  void add_sketch(std::vector<double> sketch);

  // Closes the open record, if there is one, and sends it unless it is still waiting for its sketch.
  void send_row();

  // Returns the step at which the current interval began, as set by record(), started() or load().
  std::uint64_t last_row() const { return intervals_.last_record_step(); }

  // Replaces the counters of the node's other processes. Later records and the summary combine them with
  // those of this process. They do not affect stats().
  void set_node_counts(const NodeCounts& others);
  // Like set_node_counts(), but affects only the account.
  void account_for_node(const NodeCounts& others);

  // ---- Progress.

  // Sets the step at which the job is expected to end, or 0 if that is unknown. It only informs the user.
  void set_planned_steps(std::uint64_t steps);
  // Declares whether one dataset is dealt out to all peers. Unequal numbers of steps then deserve no warning.
  void set_shares_dataset(bool shares) { shares_dataset_ = shares; }

  // While it exists, the peer is shown in `phase`, and others that wait for it do not count as stalled. The
  // Reporter itself knows all phases except `loading` and `saving`. Do not hold the engine's lock.
  class PhaseScope {
   public:
    PhaseScope(Reporter& reporter, RunPhase phase);
    ~PhaseScope();
    PhaseScope(const PhaseScope&) = delete;
    PhaseScope& operator=(const PhaseScope&) = delete;

   private:
    Reporter& reporter_;
    const std::optional<RunPhase> outer_;
  };

  // Ends the status line. Call it when the peer leaves the run.
  void end_display() { display_.reset(); }

  // ---- Time and traffic.

  // Returns the training time in seconds. It includes earlier sessions and the time that load() has restored,
  // and excludes evaluations and untimed() work.
  double elapsed() const { return counters_.elapsed(); }

  // A clock that stands still while training waits for other peers, so that no second counts as both
  // computing and waiting. Its readings are comparable only between two calls of started().
  Time compute_clock() const;

  // Returns the number of epochs after `step` steps, or 0 if the length of an epoch is unknown.
  double epoch(std::uint64_t step) const { return setup_.length.epoch_at(step); }

  // Returns the current session's counters, without the traffic and waiting time of evaluations. They are all
  // zero if no session is attached.
  SessionStats training_stats() const { return counters_.session_stats(); }

  // Returns training_stats() plus the totals of earlier sessions and those that load() has restored. Its
  // `all_bytes_sent` and `all_bytes_received` cover the whole life of this process instead.
  SessionStats stats() const;

  // The step since which the run's time and traffic have been measured. It is 0 unless the run has resumed
  // from a checkpoint without load(). On a peer that joins a run in progress, the caller must obtain the
  // value from a member and set it.
  std::uint64_t counted_from() const { return counters_.counted_from(); }
  void set_counted_from(std::uint64_t step) { counters_.set_counted_from(step); }

  // Returns the estimated root mean square distance of the peers' models from their average, for the last
  // interval that this peer has aggregated. Returns NaN if that is unknown, as on a peer that has never been
  // the aggregator.
  double consensus_distance() const { return aggregator_.latest().consensus_distance; }

  // An evaluation is a pause in training to test the model. Its cost is excluded from that of training, and
  // is logged as "evaluation_seconds" and "evaluation_bytes". Evaluations cannot be nested.
  //
  // begin_evaluation() pauses elapsed(). Traffic still counts as training, because data of earlier steps may
  // be in transit. Once those transfers are complete, the caller may call begin_evaluation_traffic(), which
  // requires evaluating(), to attribute further traffic to the evaluation. end_evaluation() resumes normal
  // counting, and does nothing unless evaluating().
  void begin_evaluation();
  void begin_evaluation_traffic() { counters_.begin_evaluation_traffic(); }
  void end_evaluation();
  bool evaluating() const { return counters_.evaluating(); }

  // Calls `work` and returns its result. Its duration is excluded from elapsed() and from stats().waited, but
  // its traffic still counts.
  Result<> untimed(const std::function<Result<>()>& work) { return counters_.untimed(work); }

  // ---- Messages and incidents.

  // Calls ReporterSetup::on_wait, sends and handles pending messages, and follows changes of the aggregator.
  // Does not wait for other peers. Call it between steps; the session also calls it while blocked. Does
  // nothing if no session is attached.
  //
  // Returns Errc::corrupt for an invalid message, and passes on the errors of on_wait, of sending, and of
  // opening the files as the new aggregator. The aggregator also returns Errc::timed_out if all peers have
  // waited for each other for RunConfig::timeouts.hang, and Errc::diverged if the algorithm requires
  // identical models but their sketches differ.
  Result<> waiting() override;

  // Logs `event` and reports it as an incident. The kinds `returned`, `joined` and `stalled` do not become
  // incidents, and the kind `aggregator` is ignored. The caller may also pass events of its own.
  void event(const Event& event) override;

  // Reports the outcome of saving a checkpoint as an incident. `error` is empty on success. Has an effect
  // only on the aggregator, except that every peer of an elastic run reports its failures.
  void checkpoint_completed(std::uint64_t step, const std::string& error);

  // Reports as an incident that training has resumed from the checkpoint at `step`. Has an effect only on the
  // aggregator.
  void resumed(std::uint64_t step);

  // Call it when this peer exits early. It sends nothing to other peers. The aggregator writes `reason` as an
  // incident. The status line ends, so that the error can be printed. Other peers write
  // nothing, except that rank 1 writes the incident itself for Errc::peer_gone and Errc::timed_out, since the
  // aggregator may be gone.
  void failed(const Error& reason);

  // ---- Finishing.

  // Captures the training time and the waiting time for the summary, and the final speedup estimate.
  // elapsed() keeps advancing. Call it before ExchangeSession::finish(), which waits for slower peers.
  // REQUIRES: a session is attached.
  void stop_clock();

  // Captures the traffic for the summary. Call it after stop_clock() and ExchangeSession::finish().
  void stop_counters() { final_stats_ = stats(); }

  // Returns the speedup estimate (see time_step()) as one line of text. Empty before stop_clock(), or if too
  // few steps of gossip were timed.
  const std::string& final_speedup_estimate() const { return final_speedup_estimate_; }
  // Returns the table of the session's plan, with the names of the peers.
  std::string describe_plan(const ExchangeSession& session) const;

  // Returns this peer's totals: the current values before stop_counters(), and the captured ones afterwards.
  // Returns a default-constructed summary if no session is attached.
  PeerSummary summary() const;

  // Calls send_row(), sends this peer's summary, and blocks until the aggregator has received the summaries
  // of all members and written the results. Every member must call it, in one process, once the final model
  // is on disk. It creates no record for an unfinished interval.
  //
  // Returns the errors of the session and of waiting(). A failure to write the results is only logged.
  Result<> write_results(const FinalResults& results);

  // Takes the place of write_results() in a run that is stopped early. On the aggregator, writes the records
  // that have arrived; on other peers, does nothing. Call it after ExchangeSession::leave(), which waits for
  // the messages of all peers. Errors are only logged.
  void write_last_records();

  // Returns true if summary.json in directory() has been written since the first begin(). This tells a peer
  // that is trying to rejoin that the others have finished without it, provided that it shares the directory
  // with the aggregator.
  bool run_finished() const;

  // What the user calls the peers. The result must not outlive this object.
  PeerNames peer_names() const;

 private:
  bool interrupted() override { return setup_.interrupted && setup_.interrupted(); }
  void working() override { publish_status_if_due(); }

  Result<> receive_directory(ExchangeSession& session);
  std::optional<IntervalRecord> read_counters(std::uint64_t step) const;
  bool logs_to_summary() const { return final_stats_ && setup_.defer_records; }
  void log_speedup_estimate(const std::string& text);
  std::string speedup_text() const;
  std::string imbalance_text() const;
  double final_average_seconds() const;
  void update_account_traffic();

  RunPhase current_phase() const;
  TimeUse current_time_use() const;
  void update_phase();
  StatusReport take_status();
  bool publish_status_if_due();
  void publish_status_now();
  void show_status(const StatusReport& report);

  void membership_changed(const Event& event);
  void log_membership_change(const Event& event);
  void log_unrecorded_changes();
  double incident_time() const;
  void add_incident(Incident incident);

  Result<> take_over_as_aggregator();
  void start_aggregator();
  Result<> receive_status_reports(PeerId aggregator, bool has_published);
  Result<> announce_written();

  const RunConfig& run_;
  ReporterSetup setup_;
  const Clock& clock_;
  Log& log_;

  TrainingCounters counters_;                        // measures time and traffic
  Accountant accountant_;                            // accounts for the whole job
  IntervalMetrics intervals_;                        // builds the records
  MetricsDelivery delivery_;                         // sends, and resends to a new aggregator
  AggregatorRole aggregator_;                        // active while this peer is the aggregator
  std::optional<StatusReports> status_reports_;      // detects stalls; set while there is a session
  std::optional<SpeedupEstimate> speedup_estimate_;  // set if the run gossips
  ProgressTracker progress_;                         // follows the phase and the speed
  std::unique_ptr<ProgressDisplay> display_;         // null unless this process has a status line

  // The phase without interruptions: starting, joining, training or finishing.
  RunPhase stage_ = RunPhase::starting;
  std::optional<RunPhase> scoped_phase_;  // see PhaseScope
  bool has_stepped_ = false;              // since started()
  bool has_been_member_ = false;
  std::uint64_t micro_batches_ = 1;  // of the last step
  bool has_separate_output_ = false;
  Time next_status_;

  ExchangeSession* session_ = nullptr;  // null before begin() and after detach()
  PeerId rank_ = 0;
  bool has_started_ = false;
  NodeCounts node_counts_;
  std::vector<Event> early_changes_;  // membership changes before begin(), when there is no aggregator yet

  // The end of the run.
  double final_seconds_ = 0;
  Duration final_waited_{};
  std::string final_speedup_estimate_;
  std::string final_imbalance_;
  std::optional<SessionStats> final_stats_;      // set by stop_counters()
  std::map<std::string, double> final_scalars_;  // logged after stop_counters(), with defer_records
  bool shares_dataset_ = false;
  bool results_written_ = false;
  // The modification time of summary.json at the first begin(), or 0 if it did not exist.
  std::optional<std::int64_t> initial_summary_time_;
};

}  // namespace gossamer
