#include "runtime/monitoring/collector/status_reports.h"

#include <algorithm>

#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

// Limits the aggregator of a large run to 100 reports per second.
Duration status_report_interval(std::size_t peers) {
  return std::max<Duration>(std::chrono::seconds(1), std::chrono::milliseconds(10) * peers);
}

StatusReports::StatusReports(ExchangeSession& session, const Clock& clock, Duration stall, PeerHosts hosts)
    : session_(session),
      clock_(clock),
      stalls_(session.group().rank(), stall, status_report_interval(session.group().size()),
              std::move(hosts)) {}

Duration StatusReports::deadlock_time(std::size_t min_peers) const {
  const Duration time = stalls_.deadlock_time(clock_.now());
  if (time == Duration::zero()) return time;
  std::size_t members = 0;
  for (PeerId peer = 0; peer < session_.group().size(); ++peer) {
    if (!session_.group().member(peer)) continue;
    if (!stalls_.has_report(peer)) return {};
    ++members;
  }
  return members < min_peers ? Duration{} : time;
}

void StatusReports::gone(PeerId peer) {
  latest_.erase(peer);
  stalls_.remove(peer);
  stalls_.members_changed(clock_.now());  // the view follows later
}

std::optional<PeerId> StatusReports::backup_of(PeerId aggregator) const {
  for (PeerId peer = 0; peer < session_.group().size(); ++peer)
    if (peer != aggregator && session_.group().member(peer)) return peer;
  return std::nullopt;
}

void StatusReports::add(PeerId peer, const StatusReport& report) {
  latest_[peer] = report;
  stalls_.update(peer, report, clock_.now());
}

void StatusReports::send(const StatusReport& report, PeerId aggregator) {
  Group& group = session_.group();
  const std::string message = messages::pack(report);
  // Group::send() fails only for a rank that does not exist.
  const auto send_to = [&](PeerId peer) {
    (void)group.send(peer, messages::kStatusReport, message).has_value();
  };
  is_aggregator_ = aggregator == group.rank();
  if (is_aggregator_) {
    // A new aggregator still has its predecessor's report, which would hide a deadlock.
    for (PeerId peer = 0; peer < group.size(); ++peer) {
      if (group.member(peer)) continue;
      latest_.erase(peer);
      stalls_.remove(peer);
    }
    add(aggregator, report);
  } else {
    send_to(aggregator);
  }

  // The backup also needs the first report after a wait for the aggregator, to learn that it has ended.
  const bool waits_for_aggregator =
      report.waiting_s > 0 && std::ranges::count(report.waiting_for, aggregator) > 0;
  if (is_aggregator_ || waits_for_aggregator || notified_backup_) {
    if (const auto backup = backup_of(aggregator)) send_to(*backup);
  }
  notified_backup_ = waits_for_aggregator;
}

Result<std::vector<std::pair<PeerId, StatusReport>>> StatusReports::receive() {
  if (view_ != session_.group().view()) stalls_.members_changed(clock_.now());
  view_ = session_.group().view();
  std::vector<std::pair<PeerId, StatusReport>> received;
  for (const auto& [peer, bytes] : session_.group().receive(messages::kStatusReport)) {
    GOSSAMER_TRY_ASSIGN(StatusReport report, messages::unpack_status_report(bytes));
    add(peer, report);
    received.emplace_back(peer, std::move(report));
  }
  for (const auto& [peer, bytes] : session_.group().receive(messages::kAwaited)) {
    GOSSAMER_TRY_ASSIGN(explanation_, messages::unpack_awaited(bytes));
    explained_at_ = clock_.now();
  }
  return received;
}

void StatusReports::explain_wait(PeerId peer, const StatusReport& report) {
  // The answer must be there when the wait becomes long enough to be shown.
  if (report.blocked_s() < kLongWaitSeconds / 2) return;
  const std::string message = messages::pack_awaited(stalls_.causes_of_wait(peer, clock_.now()));
  (void)session_.group().send(peer, messages::kAwaited, message).has_value();
}

std::vector<PeerId> StatusReports::causes_of_wait(const StatusReport& own) const {
  // If the answers have stopped, the aggregator may be the cause itself.
  const Duration age = clock_.now() - explained_at_;
  const bool is_explained =
      seconds(age) < own.blocked_s() && age < 3 * status_report_interval(session_.group().size());
  std::vector<PeerId> causes;
  if (is_aggregator_)
    causes = stalls_.causes_of_wait(session_.group().rank(), clock_.now());
  else if (is_explained)
    causes = explanation_;
  return causes.empty() ? own.waiting_for : causes;
}

}  // namespace gossamer
