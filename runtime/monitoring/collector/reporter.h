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
// This class follows the life cycle of the peer and the changes of the aggregator. It delegates all else to
// the parts that its accessors return.
//
// Set SessionOptions::observer to the Reporter, and call ExchangeSession::join(). Typical use after that,
// without error handling:
//
//   reporter.output().share(session, choose);  // optional
//   reporter.begin(session);
//   session.start(...);
//   reporter.started(step, taken);
//   for (...) {
//     ...  // train for one step
//     reporter.count_step(step, taken, loss, computed, micro_batches);
//     reporter.advisor().time_step(members, shares_since);
//     reporter.records().log(name, value);  // optional
//     if (reporter.records().due(step)) {
//       reporter.records().record(step, learning_rate);
//       reporter.records().add_sketch(sketch);  // now or in a later step
//     }
//     reporter.waiting();
//   }
//   reporter.stop_clock();
//   session.finish(...);
//   reporter.totals().stop_counters(session.last_rounds_wait(), discarded_bytes);
//   reporter.results().write(results);
//   session.leave();
//
// `taken` is the number of steps that this peer has completed, and `step` is the progress of the whole run.
// They are equal unless the run is asynchronous. There, `step` may follow the mean count of all peers, so
// that a fast peer repeats some values and a slow peer skips some. See
// runtime/coordination/progress/job_progress.h.
//
// Not thread-safe. The session calls waiting() and event() on the thread that is inside a session call.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "base/clock.h"
#include "base/layout.h"
#include "base/log.h"
#include "base/state_archive.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/aggregator_role.h"
#include "runtime/monitoring/collector/attached_session.h"
#include "runtime/monitoring/collector/device_timer.h"
#include "runtime/monitoring/collector/incident_reporter.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/metrics_delivery.h"
#include "runtime/monitoring/collector/metrics_logger.h"
#include "runtime/monitoring/collector/output_location.h"
#include "runtime/monitoring/collector/peer_totals.h"
#include "runtime/monitoring/collector/phase_tracker.h"
#include "runtime/monitoring/collector/progress_tracker.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/monitoring/collector/results_writer.h"
#include "runtime/monitoring/collector/speed_advisor.h"
#include "runtime/monitoring/collector/status_publisher.h"
#include "runtime/monitoring/collector/status_receiver.h"
#include "runtime/monitoring/collector/training_counters.h"
#include "runtime/session/session.h"

namespace gossamer {

class Reporter final : public SessionObserver {
 public:
  // `run`, `topology`, `clock` and `log` must outlive this object.
  Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
           const Clock& clock, Log& log);

  // ---- Parts.

  OutputLocation& output() { return output_; }
  DeviceTimer& device_timer() { return device_timer_; }
  TrainingCounters& counters() { return counters_; }
  const TrainingCounters& counters() const { return counters_; }
  PeerTotals& totals() { return totals_; }
  StatusPublisher& status() { return status_; }
  PhaseTracker& phases() { return phases_; }
  IncidentReporter& incidents() { return incidents_; }
  SpeedAdvisor& advisor() { return advisor_; }
  const SpeedAdvisor& advisor() const { return advisor_; }
  MetricsLogger& records() { return records_; }
  const MetricsLogger& records() const { return records_; }
  ResultsWriter& results() { return results_; }
  const ResultsWriter& results() const { return results_; }

  // Returns the output directory, which is initially ReporterSetup::out. Empty if no files are written.
  const std::string& directory() const { return setup_.out; }

  // Returns the number of epochs after `step` steps, or 0 if the length of an epoch is unknown.
  double epoch(std::uint64_t step) const { return setup_.length.epoch_at(step); }

  // The clock by which a step's computation is timed. It stands still during evaluations and while training
  // waits for other peers. Its readings are comparable only within one session, from begin() on.
  Time compute_clock() const;

  // Returns the estimated root mean square distance of the peers' models from their average, for the last
  // interval that this peer has aggregated. Returns NaN if that is unknown, as on a peer that has never been
  // the aggregator.
  double consensus_distance() const { return aggregator_.latest().consensus_distance; }

  // ---- Life cycle.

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

  // Counts a completed step, which `step` and `taken` already include, and adds `loss` to the interval's mean
  // unless it is NaN. `computed` is the step's compute time, without session calls. This method subtracts
  // from it the time of any evaluations since the previous step. `micro_batches` is the number that this peer
  // has computed in the step. If device_timer() is enabled, its time replaces `computed`.
  void count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed,
                  std::uint64_t micro_batches);

  // An evaluation is a pause in training to test the model. Its cost is excluded from that of training, and
  // is logged separately. Evaluations cannot be nested.
  //
  // begin_evaluation() pauses the training time. Traffic still counts as training, because data of earlier
  // steps may be in transit; see TrainingCounters::begin_evaluation_traffic(). end_evaluation() resumes
  // normal counting, and does nothing outside an evaluation.
  void begin_evaluation();
  void end_evaluation();

  // Captures the training time and the waiting time for the summary, and the final speedup estimate. Call it
  // before ExchangeSession::finish(), which waits for slower peers. REQUIRES: a session is attached.
  void stop_clock();

  // ---- Calls of the session.

  // Sends and handles pending messages, and follows changes of the aggregator.
  // Does not wait for other peers. Call it between steps; the session also calls it while blocked. Does
  // nothing if no session is attached.
  //
  // Returns Errc::corrupt for an invalid message, and passes on the errors of sending and of
  // opening the files as the new aggregator. The aggregator also returns Errc::timed_out if all peers have
  // waited for each other for RunConfig::timeouts.hang, and Errc::diverged if the algorithm requires
  // identical models but their sketches differ.
  Result<> waiting() override;

  void event(const Event& event) override { incidents_.event(event); }

 private:
  bool interrupted() override { return setup_.interrupted && setup_.interrupted(); }
  void working() override { status_.publish_if_due(); }

  void count_computation(const ComputedStep& step);
  Result<> take_over_as_aggregator();
  void start_aggregator();

  ReporterSetup setup_;
  const Clock& clock_;
  Log& log_;

  // Each part holds references only to earlier ones.
  AttachedSession session_;
  OutputLocation output_;       // agrees on the output directory
  DeviceTimer device_timer_;    // times the GPU, if there is one
  TrainingCounters counters_;   // measures time and traffic
  Accountant accountant_;       // accounts for the whole job
  PeerTotals totals_;           // adds the other processes of the node
  IntervalMetrics intervals_;   // builds the records
  ProgressTracker progress_;    // follows the speed
  MetricsDelivery delivery_;    // sends, and resends to a new aggregator
  AggregatorRole aggregator_;   // active while this peer is the aggregator
  StatusPublisher status_;      // sends status reports, and shows the status line
  PhaseTracker phases_;         // follows the phase
  IncidentReporter incidents_;  // logs and records events
  StatusReceiver receiver_;     // detects stalls
  SpeedAdvisor advisor_;        // estimates the speedup, and names the bottleneck
  MetricsLogger records_;       // takes the logged values
  ResultsWriter results_;       // sends the summary, and has the results written
};

}  // namespace gossamer
