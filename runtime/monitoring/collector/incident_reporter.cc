#include "runtime/monitoring/collector/incident_reporter.h"

#include <fmt/format.h>

#include <optional>
#include <utility>

#include "runtime/monitoring/metrics/incidents.h"

namespace gossamer {
namespace {

std::optional<Incident::Kind> incident_kind(Event::Kind kind) {
  switch (kind) {
    case Event::Kind::died: return Incident::Kind::failure;
    case Event::Kind::left:
    case Event::Kind::aborted: return Incident::Kind::departure;
    case Event::Kind::entered: return Incident::Kind::join;
    case Event::Kind::hung: return Incident::Kind::hang;
    case Event::Kind::quorum_lost: return Incident::Kind::quorum_loss;
    case Event::Kind::reconnected: return Incident::Kind::reconnect;
    case Event::Kind::bad_update: return Incident::Kind::bad_update;
    default: return std::nullopt;
  }
}

}  // namespace

IncidentReporter::IncidentReporter(const RunConfig& run, const ReporterSetup& setup,
                                   const AttachedSession& session, const TrainingCounters& counters,
                                   const IntervalMetrics& intervals, MetricsDelivery& delivery,
                                   AggregatorRole& aggregator, StatusPublisher& status, Log& log)
    : run_(run),
      setup_(setup),
      session_(session),
      counters_(counters),
      intervals_(intervals),
      delivery_(delivery),
      aggregator_(aggregator),
      status_(status),
      log_(log) {}

void IncidentReporter::event(const Event& event) {
  if (event.kind == Event::Kind::aggregator) return;  // the new aggregator logs this
  if (event.kind == Event::Kind::stalled) {
    log_.debug("{}", event.text);  // the status reports yield a better message, which names the straggler
    return;
  }
  const bool all_peers_see_it = event.kind < Event::Kind::hung;
  if (all_peers_see_it) {
    membership_changed(event);
    return;
  }
  // Without a quorum, no new aggregator will take over and log the failures that have caused this.
  if (event.kind == Event::Kind::quorum_lost) log_unrecorded_changes();
  log_.warn("{}", event.text);
  if (const auto kind = incident_kind(event.kind))
    add_incident({*kind, event.peer, event.text, intervals_.step()});
}

void IncidentReporter::membership_changed(const Event& event) {
  const std::optional<Incident::Kind> kind = incident_kind(event.kind);
  const bool has_begun = session_.attached() || counters_.detached_at();
  if (kind && !has_begun) {
    early_changes_.push_back(event);
    return;
  }
  log_membership_change(event);
  if (!aggregator_.active()) {
    if (kind) delivery_.observe_change({*kind, event.peer, event.text, intervals_.step(), incident_time()});
    return;
  }
  if (kind) aggregator_.record_incident({*kind, event.peer, event.text, intervals_.step()});
  if (is_departure(event)) status_.reports().gone(event.peer);
  aggregator_.membership_changed(event);
}

// Of the peers that share an output, only the aggregator logs the changes of other peers above debug level.
void IncidentReporter::log_membership_change(const Event& event) {
  const bool is_own_join = event.kind == Event::Kind::joined;
  if (!aggregator_.active() && !status_.has_own_output() && !is_own_join)
    log_.debug("{}", event.text);
  else if (!is_departure(event) || event.is_expected)
    log_.info("{}", event.text);
  else if (!event.text.empty())
    log_.warn("{}", event.text);
}

void IncidentReporter::report_early_changes() {
  for (const Event& change : std::exchange(early_changes_, {})) membership_changed(change);
}

void IncidentReporter::report_unrecorded_changes() {
  log_unrecorded_changes();
  for (const auto& [change, age] : delivery_.unrecorded_changes()) aggregator_.record_incident(change, age);
}

// Logs the changes that the lost aggregator would have logged for this peer.
void IncidentReporter::log_unrecorded_changes() {
  if (!status_.has_own_output()) delivery_.log_unrecorded_changes(log_);
}

// This peer's training time in seconds. It stands still between two sessions.
double IncidentReporter::incident_time() const {
  if (!session_.attached() && counters_.detached_at()) return *counters_.detached_at();
  return counters_.elapsed();
}

void IncidentReporter::add_incident(Incident incident) {
  if (aggregator_.active()) {
    aggregator_.record_incident(std::move(incident));
  } else {
    incident.seconds = incident_time();
    delivery_.queue_incident(std::move(incident));
  }
}

void IncidentReporter::checkpoint_completed(std::uint64_t step, const std::string& error) {
  if (aggregator_.active()) aggregator_.save_accounts();
  if (error.empty() && aggregator_.active())
    add_incident({Incident::Kind::checkpoint, session_.rank(),
                  fmt::format("saved a checkpoint at step {}", step), step});
  // With fixed membership, all peers have the same outcome, so one incident is enough.
  if (!error.empty() && (aggregator_.active() || run_.membership.mode == MembershipMode::elastic))
    add_incident({Incident::Kind::checkpoint_failure, session_.rank(),
                  fmt::format("the checkpoint at step {} failed: {}", step, error), step});
}

void IncidentReporter::resumed(std::uint64_t step) {
  if (!aggregator_.active()) return;
  aggregator_.continue_job(step);
  add_incident({Incident::Kind::resume, session_.rank(),
                fmt::format("resumed from the checkpoint at step {}", step), step});
}

void IncidentReporter::failed(const Error& reason) {
  status_.end_display();
  const PeerId rank = session_.rank();
  const std::string text = log_.peer_names().apply(fmt::format("peer {} stopped: {}", rank, reason.message));
  const Incident stop{Incident::Kind::stop, rank, text, intervals_.step(), aggregator_.run_seconds()};
  if (aggregator_.active()) {
    aggregator_.failed(reason, stop);
    return;
  }
  // With fixed membership, a lost aggregator has no successor, so rank 1 records why the run ended.
  const bool lost_a_peer = reason.code == Errc::peer_gone || reason.code == Errc::timed_out;
  if (rank == 1 && lost_a_peer && !setup_.out.empty()) (void)append_incident(setup_.out, stop).has_value();
}

}  // namespace gossamer
