// Handles the status reports of other peers. It passes them on to the dashboard and the Accountant, and uses
// them to find stalls and deadlocks. See status_reports.h for who receives whose reports.
//
// Not thread-safe.
#pragma once

#include "base/log.h"
#include "runtime/monitoring/collector/incident_reporter.h"
#include "runtime/monitoring/collector/status_publisher.h"

namespace gossamer {

class StatusReceiver {
 public:
  // The references must outlive this object.
  StatusReceiver(const RunConfig& run, const AttachedSession& session, Accountant& accountant,
                 const IntervalMetrics& intervals, AggregatorRole& aggregator, StatusPublisher& status,
                 IncidentReporter& incidents, Log& log);

  // Handles the reports that have arrived, without waiting. `aggregator` is the rank that collects the
  // metrics, and `has_published` says whether this peer has just published a report of its own.
  //
  // Returns Errc::corrupt for an invalid report. The aggregator also returns Errc::timed_out if all peers
  // have waited for each other for RunConfig::timeouts.hang. REQUIRES: a session is attached.
  Result<> poll(PeerId aggregator, bool has_published);

 private:
  void report_stall(PeerId aggregator);
  Result<> check_for_deadlock() const;

  const RunConfig& run_;
  const AttachedSession& session_;
  Accountant& accountant_;
  const IntervalMetrics& intervals_;
  AggregatorRole& aggregator_;
  StatusPublisher& status_;
  IncidentReporter& incidents_;
  Log& log_;
};

}  // namespace gossamer
