// The duties of the one peer that collects the metrics of all peers: rank 0, or its successor after a
// failure.
//
// While it is active, this class locks the output directory, feeds the peers' messages to a MetricsAggregator
// (which combines them and writes the files), and presents the results to observers
// such as the dashboard.
//
// Every peer has an inactive instance, because any may have to take over. To activate it, call open() or
// take_over(), add the incidents that were held back, and call start(). Then call poll() regularly.
//
// Not thread-safe.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/monitoring/collector/training_counters.h"
#include "runtime/monitoring/metrics/loss_trend.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/monitoring/report/status_line.h"

namespace gossamer {

class Group;
class MetricsAggregator;
class Stability;

class AggregatorRole {
 public:
  // `parameters` is the size of the model, and `counters` and `accountant` are this peer's. The references
  // must outlive this object.
  AggregatorRole(const RunConfig& run, const Topology& topology, std::size_t parameters,
                 const ReporterSetup& setup, const TrainingCounters& counters, Accountant& accountant,
                 const Clock& clock, Log& log);
  ~AggregatorRole();

  // Becomes the first aggregator of a job. Existing records are kept up to the step `resumed`, if it is set.
  // `group` must stay valid until resign(). Fails if the output directory is in use or cannot be written.
  Result<> open(Group& group, std::optional<std::uint64_t> resumed);
  // Like open(), but replaces a failed aggregator and continues its files.
  Result<> take_over(Group& group);
  // Reads the current members, and creates the observers.
  void start();
  // Becomes inactive, and releases the output directory.
  void resign();
  bool active() const { return aggregator_ != nullptr; }

  // Seconds since the start of the run. An inactive peer knows only its own training time, and returns that.
  double run_seconds() const;
  // The last interval that this peer has aggregated, averaged over the peers. Its values may be unknown.
  const Status& latest() const { return latest_; }

  // Call on an inactive peer that has received the aggregator's accounts. Keeps a copy if the two have
  // separate directories, because this peer may be the first aggregator when the job resumes.
  void back_up_accounts();

  // ---- All remaining methods require active().

  // Call once it is known that the job continues after `step`, which is 0 if it starts over. Continues the
  // accounts and records of its earlier attempts, if the output directory has them. Only the first call has
  // an effect, and errors are only logged.
  void continue_job(std::uint64_t step);
  // Writes the accounts of all processes. poll() does that every few seconds. Errors are only logged.
  void save_accounts();

  // Receives records and summaries, and presents the completed intervals and any drift that `stability`
  // finds. Errors: corrupt; diverged if models that must be identical differ.
  Result<> poll(Stability& stability);
  // Draws `graph` instead of the configured one, unless it is null or already drawn. Errors are only logged.
  void show_graph(const std::shared_ptr<const Topology>& graph);
  // Records the incidents that other peers have sent. Errors: corrupt.
  Result<> receive_incidents();
  // Appends an incident to the run's log. It was observed `age` ago.
  void record_incident(Incident incident, Duration age = {});
  void membership_changed(const Event& event);
  void show_status_report(PeerId peer, const StatusReport& report);

  // Whether all current members have sent their summaries.
  bool has_all_summaries() const;
  // Writes summary.json and report.html. `server` is the parameter server, if the algorithm has one. Errors
  // are only logged, because the model is already saved. REQUIRES: has_all_summaries().
  void write_results(const FinalResults& results, std::optional<PeerId> server,
                     const std::string& speedup_estimate, const std::string& plan, const std::string& advice);
  // Writes the remaining records of a run that was stopped. Errors are only logged.
  void write_last_records();
  // Tells the observers the `reason` for which this peer exits, and records `stop`.
  void failed(const Error& reason, const Incident& stop);

 private:
  void create_aggregator(Group& group);
  std::optional<SavedAccounts> read_saved_accounts() const;
  RunInfo describe_run() const;
  void retry_directory_lock();
  Result<> receive_records();
  void show_intervals();
  void log_report_path() const;

  const RunConfig& run_;
  const Topology& topology_;
  const std::size_t parameters_;
  const ReporterSetup& setup_;
  const TrainingCounters& counters_;
  Accountant& accountant_;
  const Clock& clock_;
  Log& log_;

  // Set while active.
  Group* group_ = nullptr;
  PeerId rank_ = 0;
  std::optional<DirectoryLock> directory_lock_;
  std::unique_ptr<MetricsAggregator> aggregator_;
  std::shared_ptr<const Topology> shown_graph_;  // null for the configured one
  std::vector<std::unique_ptr<RunObserver>> observers_;

  // What open() has found of the job's earlier attempts, until continue_job().
  std::optional<SavedAccounts> earlier_attempts_;
  Time next_accounts_;  // when poll() saves them
  bool has_warned_of_accounts_ = false;

  Time next_lock_attempt_;
  Status latest_;  // the last completed interval, averaged over the peers
  LossTrend loss_trend_;
};

}  // namespace gossamer
