// Collects the metrics of one peer and sends them to the metrics aggregator.
//
// Each peer has a Reporter, which observes its ExchangeSession. On the aggregator peer it also writes the
// results. No training step waits for it. Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/layout.h"
#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/aggregator.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/collector/run_observer.h"
#include "runtime/monitoring/collector/status_reports.h"
#include "runtime/monitoring/metrics/drift.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/monitoring/metrics/speedup_estimate.h"
#include "runtime/monitoring/report/status_line.h"
#include "runtime/session/session.h"

namespace gossamer {

// The length of a run, equal on all peers. An epoch is one pass over the full dataset by all peers together.
struct RunLength {
  std::uint64_t steps = 0;     // per peer; 0 if unknown
  double steps_per_epoch = 0;  // may be fractional; 0 if unknown
  double epochs = 0;
};

struct ReporterSetup {
  RunLength length;
  std::uint64_t samples = 0;    // size of this peer's data shard
  std::size_t batch_size = 0;   // 0 if unknown
  std::string out;              // an existing output directory; empty to write no files
  std::size_t header_size = 0;  // elements of the layout that are not parameters

  // If set, each record is sent at the next step instead of immediately, so that it includes the log() calls
  // that the training loop makes in between. Values of other steps then get records of their own, and those
  // that are logged after stop_counters() go into the summary.
  bool defer_records = false;
  std::function<Result<>(const DirectoryLock& lock)> prepare_out;  // optional; runs once `out` is locked
  bool show_progress = false;  // the aggregator prints a status line and a final table
  std::function<bool()> interrupted;
  std::function<Result<>()> on_wait;  // optional; called periodically while the session blocks
  MakeObservers observe = {};         // optional; called when this peer becomes the aggregator
  // Set if the hosts have different paths: the directory to use instead of the one that share_directory()
  // receives. An empty string stands for one of the same name in out/.
  std::optional<std::string> own_out = {};
};

// Totals of the other processes of a multi-process peer.
struct NodeCounts {
  std::uint64_t bytes_sent = 0, bytes_received = 0;
  double correction_norm = 0;
};

struct FinalResults {
  double distance = kUnknown;  // 2-norm of the local model minus the averaged model
  Evaluation local{kUnknown, kUnknown};
  // Optional. Called only on the aggregator, and not if the algorithm has a parameter server.
  std::function<Evaluation()> evaluate_averaged = {};
};

class Reporter final : public SessionObserver {
 public:
  // The references must outlive this object.
  Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
           const Clock& clock, Log& log);

  // Calls `choose` on rank 0 to create the output directory, and sends its path to the other peers. Call it
  // before begin(), on all initial peers or on none. A rejoining peer can always call it.
  Result<> share_directory(ExchangeSession& session, const std::function<Result<std::string>()>& choose);
  const std::string& directory() const { return setup_.out; }

  // Call between ExchangeSession::join() and ExchangeSession::start(). `resumed` is the step of the loaded
  // checkpoint, up to which existing records are kept.
  Result<> begin(ExchangeSession& session, std::optional<std::uint64_t> resumed = {});
  // Releases the session and the role of the aggregator. Call begin() to continue with a new session.
  void detach();
  // Starts the clock at the given step of the job, of which this peer has `taken` some or more. Call after
  // ExchangeSession::start().
  void started(std::uint64_t step, std::uint64_t taken);
  // The step from which the run's time and traffic count. A joining peer learns it from a member.
  std::uint64_t counted_from() const { return counted_from_; }
  void set_counted_from(std::uint64_t step) { counted_from_ = step; }
  // Training time in seconds, including the time before a checkpoint, but not that of evaluations.
  double elapsed() const {
    return before_.seconds + seconds((evaluation_ ? evaluation_->since : clock_.now()) - started_);
  }
  // The session's counters without those of evaluations.
  SessionStats training_stats() const;
  // The same, plus those of this process's earlier sessions and of the run before a checkpoint.
  SessionStats stats() const;

  // The stages of an evaluation (runtime/worker/evaluator.h). Its traffic begins later than its time.
  void begin_evaluation();
  void begin_evaluation_traffic();
  void end_evaluation();
  bool evaluating() const { return evaluation_.has_value(); }

  // Calls `work`, whose duration counts neither as training nor as waiting.
  Result<> untimed(const std::function<Result<>()>& work);

  // Counts a step, which ends at `step` and `taken` as in started(). `loss` may be NaN. `computed` is the
  // compute time, which excludes session calls.
  void count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed);
  // Adds that step to the verdict, which the aggregator logs. Call it in one process of each peer.
  void time_step(std::size_t members);
  // The verdict at stop_clock(), if there is one.
  const std::string& final_verdict() const { return final_verdict_; }
  // Moves on to a later step of an asynchronous job, which other peers have reached. Ignores earlier ones.
  void advance_to(std::uint64_t step);
  // Records a scalar; see Worker::log().
  void log(std::string_view name, double value);
  // Whether a record is due after `step` steps. Equal on all peers, unless they are asynchronous.
  bool due(std::uint64_t step) const;
  double epoch(std::uint64_t step) const;
  // The step of the last record.
  std::uint64_t last_row() const { return interval_step_; }
  // Creates a record, which is sent to the aggregator once it has its sketch.
  void record(std::uint64_t step, double learning_rate);
  // Sets the model's count sketch in the oldest record that has none.
  void add_sketch(std::vector<double> sketch);
  // Closes the open record, if any, which otherwise accepts logged values until the next step.
  void send_row();
  // On the aggregator, writes the remaining records of a stopped run. Call it after ExchangeSession::leave(),
  // which waits for the messages of all peers. Errors are only logged.
  void write_last_records();

  // Sets totals that are added to later records and to the summary.
  void set_node_counts(const NodeCounts& others) { others_ = others; }

  // Handles pending messages. Call it between steps; the session calls it while blocked.
  Result<> waiting() override;

  // Call these before and after ExchangeSession::finish(). They fix the times and the counters of the
  // summary.
  void stop_clock();
  void stop_counters() { final_stats_ = stats(); }

  // Sends this peer's summary, and blocks until the aggregator has written the results. Call it once the
  // final model is on disk.
  Result<> write_results(const FinalResults& results);
  // Whether the output directory has received a summary since the first begin().
  bool run_finished() const;

  // This peer's totals up to its last step.
  PeerSummary summary() const;
  // The consensus distance of the last record. Known only on the aggregator.
  double consensus_distance() const { return shown_.consensus_distance; }
  // Notifies the observers of a failure, and clears the status line so that the error can be printed.
  void failed(const Error& reason);

  // Saves and restores the counters for a checkpoint. Call load() after started().
  void save(Writer& to) const;
  Result<> load(Reader& from);

  // Logs an event and records it as an incident.
  void event(const Event& event) override;
  // Record the outcome of a checkpoint (`error` is empty on success), and that training resumed from one.
  void checkpoint_completed(std::uint64_t step, const std::string& error);
  void resumed(std::uint64_t step);

 private:
  bool interrupted() override { return setup_.interrupted && setup_.interrupted(); }

  Result<> become_aggregator(bool takes_over, std::optional<std::uint64_t> resumed = {});
  Result<> exchange_status_reports();
  double run_seconds() const;
  // An incident whose `seconds` are those of the peer that has observed it.
  struct Observed {
    Incident incident;
    Time at;
    bool logged = false;
  };
  Observed observe(Incident incident) const;
  void log_unrecorded_changes();
  void add_incident(Incident incident);
  void record_incident(Incident incident, Duration age);
  Result<> exchange_incidents();
  void show_progress();
  void log_verdict(const std::string& text);
  IntervalRecord counters(std::uint64_t step) const;
  std::vector<double>& evaluated(std::string_view name);
  void distribute_logged(IntervalRecord& row);
  void send_ready();
  void send_clock_reading();
  Result<> receive_records();
  void show();
  Result<> write_run_results(const FinalResults& results);
  Result<> announce_written();

  const RunConfig& run_;
  const Topology& topology_;
  const std::size_t parameters_;
  ReporterSetup setup_;
  const Clock& clock_;
  Log& log_;
  ExchangeSession* session_ = nullptr;
  PeerId rank_ = 0;

  // Totals of earlier sessions, or restored from a checkpoint.
  struct Before {
    double seconds = 0;
    std::uint64_t rounds = 0, bytes_sent = 0, bytes_received = 0;
    Duration waited{};
  };
  std::uint64_t counted_from_ = 0;  // bytes are counted since this step
  Before totals() const;
  Before before_;
  std::optional<Before> detached_at_;  // until the next session has started
  bool has_started_ = false;
  std::optional<messages::ClockReading> clock_reading_;  // if this process has joined a run in progress
  Time started_;
  std::uint64_t steps_ = 0;                       // of the job
  std::uint64_t taken_ = 0, interval_taken_ = 0;  // by this peer: so far, and up to the last record
  double wall_s_ = 0;
  Duration computed_{}, step_computed_{};  // in total, and in the last step
  NodeCounts others_;
  Duration waited_{};                        // time spent waiting for neighbours, up to the last step
  std::optional<SessionStats> final_stats_;  // set by stop_counters()

  std::uint64_t interval_ = 0;  // steps between records; if 0, the interval grows with the step count
  std::uint64_t interval_step_ = 0;
  double interval_seconds_ = 0, interval_loss_ = 0;
  std::uint64_t losses_ = 0;  // number of terms in interval_loss_
  using Logged = std::map<std::string, std::map<std::uint64_t, std::vector<double>>>;  // by name and step
  Logged logged_;                                        // since the last record
  std::map<std::uint64_t, IntervalRecord> logged_rows_;  // the counters at those steps
  std::uint64_t sent_step_ = 0;                          // where the current interval starts
  std::optional<messages::Record> row_;                  // the record that has not been sent yet
  std::deque<messages::Record> queued_;  // earlier records; the GPU is computing the first one's sketch

  struct Evaluating {
    Time since;
    SessionStats stats;  // training_stats() when the time or the traffic began
    bool has_traffic = false;
  };
  std::optional<Evaluating> evaluation_;
  Before excluded_;                              // what evaluations have added to the session's counters
  Duration evaluated_time_{};                    // since the last step
  Logged evaluated_;                             // like logged_, but never averaged
  std::map<std::string, double> final_scalars_;  // logged after the last rounds

  std::optional<SpeedupEstimate> verdict_;  // if the run gossips
  std::string final_verdict_;

  std::optional<StatusReports> status_reports_;

  std::optional<DirectoryLock> directory_lock_;    // held by the aggregator
  Time next_lock_attempt_;                         // next attempt to take the lock
  std::unique_ptr<MetricsAggregator> aggregator_;  // null on other peers
  std::vector<std::unique_ptr<RunObserver>> observers_;
  std::unique_ptr<StatusLine> status_;
  Status shown_;
  std::optional<double> first_loss_;  // mean loss of all peers in the first interval
  DriftDetector drift_{run_};
  std::optional<PeerId> known_aggregator_ = 0;
  bool written_ = false;                     // the results are on disk
  std::deque<std::string> rows_;             // recent messages with records, resent if the aggregator changes
  std::string packed_summary_;               // resent to a new aggregator
  std::optional<std::int64_t> old_summary_;  // its modification time at the first begin(), or 0

  std::vector<Observed> unsent_incidents_;  // held until an aggregator is reachable
  // Membership changes since the aggregator failed. All peers see them, and its successor records them.
  std::vector<Observed> unrecorded_changes_;
  std::vector<Event> early_changes_;  // membership changes before begin(), when there is no aggregator yet
};

}  // namespace gossamer
