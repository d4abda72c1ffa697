// Says about once per second what this peer is doing. It sends a StatusReport to the aggregator, which is the
// peer that collects the metrics of all peers, and shows the same facts to the user as a status line.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "base/log.h"
#include "runtime/monitoring/collector/aggregator_role.h"
#include "runtime/monitoring/collector/attached_session.h"
#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/metrics_delivery.h"
#include "runtime/monitoring/collector/progress_tracker.h"
#include "runtime/monitoring/collector/status_reports.h"
#include "runtime/monitoring/report/progress_display.h"

namespace gossamer {

class StatusPublisher {
 public:
  // The references must outlive this object.
  StatusPublisher(const RunConfig& run, const ReporterSetup& setup, const AttachedSession& session,
                  const TrainingCounters& counters, Accountant& accountant, const IntervalMetrics& intervals,
                  ProgressTracker& progress, const MetricsDelivery& delivery, AggregatorRole& aggregator,
                  const Clock& clock);

  // Call these when a session has been attached, and when it has been detached.
  void connect();
  void disconnect() { status_reports_.reset(); }

  // The reports that the peers exchange. REQUIRES: connect() was called for the current session.
  StatusReports& reports() { return *status_reports_; }
  const StatusReports& reports() const { return *status_reports_; }

  // Creates the status line, unless it exists or ReporterSetup::output is `none`.
  void begin_display(Log& log);
  // On the aggregator: makes the status line show the final state of the run.
  void finish_display();
  // Ends the status line. Call it when the peer leaves the run.
  void end_display() { display_.reset(); }
  // Whether this peer has a terminal or log of its own, in which the aggregator's lines do not appear.
  bool has_own_output() const { return has_separate_output_; }

  // Call when training begins in a session, and after each step.
  void training_started();
  void count_step();
  // Whether training_started() has ever been called.
  bool has_started() const { return has_started_; }

  // Sets the step at which the job is expected to end, or 0 if that is unknown. It only informs the user.
  void set_planned_steps(std::uint64_t steps);

  // Publishes a report if one is due, and returns whether it was.
  bool publish_if_due();
  // Makes the next report due at once.
  void make_due() { next_status_ = {}; }
  // Publishes a report even if none is due, except in a simulation.
  void publish_now();

 private:
  StatusReport take_status();
  double final_average_seconds() const;
  void show_status(const StatusReport& report);

  const RunConfig& run_;
  const ReporterSetup& setup_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  Accountant& accountant_;
  const IntervalMetrics& intervals_;
  ProgressTracker& progress_;
  const MetricsDelivery& delivery_;
  AggregatorRole& aggregator_;
  const Clock& clock_;

  std::optional<StatusReports> status_reports_;  // set while there is a session
  std::unique_ptr<ProgressDisplay> display_;     // null unless this process has a status line
  PeerNames peer_names_;
  bool has_separate_output_ = false;
  bool has_started_ = false;
  bool has_stepped_ = false;  // since training_started()
  Time next_status_;
};

}  // namespace gossamer
