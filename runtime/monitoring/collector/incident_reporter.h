// Logs the notable events of a run, such as a failure, a join or a checkpoint, and passes them on as
// incidents to the aggregator: the peer that writes the run's files.
//
// All peers observe a change of membership, so the aggregator records those itself. Other incidents are sent
// to it by the peer that has observed them.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/log.h"
#include "runtime/monitoring/collector/attached_session.h"
#include "runtime/monitoring/collector/status_publisher.h"

namespace gossamer {

class IncidentReporter {
 public:
  // The references must outlive this object.
  IncidentReporter(const RunConfig& run, const ReporterSetup& setup, const AttachedSession& session,
                   const TrainingCounters& counters, const IntervalMetrics& intervals,
                   MetricsDelivery& delivery, AggregatorRole& aggregator, StatusPublisher& status, Log& log);

  // Logs `event` and reports it as an incident. The kinds `returned`, `joined` and `stalled` do not become
  // incidents, and the kind `aggregator` is ignored.
  void event(const Event& event);

  // Reports `incident` with the current time, without logging it.
  void add_incident(Incident incident);

  // Reports the outcome of saving a checkpoint. `error` is empty on success. Has an effect only on the
  // aggregator, except that every peer of an elastic run reports its failures.
  void checkpoint_completed(std::uint64_t step, const std::string& error);

  // Reports that training has resumed from the checkpoint at `step`. Has an effect only on the aggregator.
  void resumed(std::uint64_t step);

  // Call it when this peer exits early. It ends the status line, so that the error can be printed, and sends
  // nothing to other peers. The aggregator writes `reason` as an incident. Other peers write nothing, except
  // that rank 1 writes the incident for Errc::peer_gone and Errc::timed_out, since the aggregator may be
  // gone.
  void failed(const Error& reason);

  // Reports the changes of membership that have occurred before the first session was attached.
  void report_early_changes();

  // Call on a peer that has replaced the aggregator. Reports the changes of membership since that has failed.
  void report_unrecorded_changes();

 private:
  void membership_changed(const Event& event);
  void log_membership_change(const Event& event);
  void log_unrecorded_changes();
  double incident_time() const;

  const RunConfig& run_;
  const ReporterSetup& setup_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  const IntervalMetrics& intervals_;
  MetricsDelivery& delivery_;
  AggregatorRole& aggregator_;
  StatusPublisher& status_;
  Log& log_;

  std::vector<Event> early_changes_;  // held back until there is an aggregator
};

}  // namespace gossamer
