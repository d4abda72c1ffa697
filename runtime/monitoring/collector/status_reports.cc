#include "runtime/monitoring/collector/status_reports.h"

#include <algorithm>
#include <cmath>

#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

// Limits the aggregator of a large run to 100 reports per second.
Duration status_report_interval(std::size_t peers) {
  return std::max<Duration>(std::chrono::seconds(1), std::chrono::milliseconds(10) * peers);
}

StatusReports::StatusReports(ExchangeSession& session, const Clock& clock, Duration stall)
    : session_(session),
      clock_(clock),
      every_(status_report_interval(session.group().size())),
      stalls_(session.group().rank(), stall, every_,
              [&session](PeerId peer) { return session.group().host(peer); }) {}

void StatusReports::count_step(double loss) {
  if (std::isnan(loss)) return;
  loss_ = losses_ == 0 ? loss : loss_ + (loss - loss_) / static_cast<double>(losses_ + 1);
  ++losses_;
}

StatusReport StatusReports::take(std::uint64_t step, double since_start) {
  SessionStats stats = session_.stats();
  losses_ = 0;
  return {.step = step,
          .round = stats.next_round - std::min<Round>(stats.next_round, stats.waiting_for.size() > 0),
          .bytes_sent = stats.bytes_sent,
          .bytes_received = stats.bytes_received,
          .seconds = since_start,
          .loss = loss_,
          .wait_s = seconds(stats.waited),
          .waiting_s = seconds(stats.waiting),
          .waiting_for = std::move(stats.waiting_for),
          .staleness = std::move(stats.staleness),
          .sent_to = std::move(stats.sent_to)};
}

Duration StatusReports::deadlock_time(std::size_t min_peers) const {
  const Duration time = stalls_.deadlock_time(clock_.now());
  if (time == Duration::zero()) return time;
  std::size_t members = 0;
  for (PeerId peer = 0; peer < session_.group().size(); ++peer) {
    if (session_.group().member(peer) && !stalls_.has_report(peer)) return {};
    members += session_.group().member(peer);
  }
  return members < min_peers ? Duration{} : time;
}

void StatusReports::gone(PeerId peer) {
  stalls_.remove(peer);
  stalls_.members_changed(clock_.now());  // the view follows later
}

std::optional<PeerId> StatusReports::backup_of(PeerId aggregator) const {
  for (PeerId peer = 0; peer < session_.group().size(); ++peer)
    if (peer != aggregator && session_.group().member(peer)) return peer;
  return std::nullopt;
}

Result<std::vector<std::pair<PeerId, StatusReport>>> StatusReports::exchange(std::uint64_t step,
                                                                             double since_start,
                                                                             PeerId aggregator) {
  const Time now = clock_.now();
  if (view_ != session_.group().view()) stalls_.members_changed(now);
  view_ = session_.group().view();
  std::vector<std::pair<PeerId, StatusReport>> received;
  for (const auto& [peer, bytes] : session_.group().receive(messages::kStatusReport)) {
    GOSSAMER_TRY_ASSIGN(StatusReport status_report, messages::unpack_status_report(bytes));
    received.emplace_back(peer, std::move(status_report));
  }
  if (now >= next_) {
    next_ = now + every_;
    // A new aggregator still has its predecessor's report, which would hide a deadlock.
    for (PeerId peer = 0; aggregator == session_.group().rank() && peer < session_.group().size(); ++peer)
      if (!session_.group().member(peer)) stalls_.remove(peer);
    StatusReport status_report = take(step, since_start);
    const bool recording = aggregator == session_.group().rank();
    const bool for_aggregator =
        status_report.waiting_s > 0 && std::ranges::count(status_report.waiting_for, aggregator) > 0;
    if (!recording)
      GOSSAMER_TRY(session_.group().send(aggregator, messages::kStatusReport, messages::pack(status_report)));
    if (recording || for_aggregator || notified_backup_)
      if (const auto backup = backup_of(aggregator))
        GOSSAMER_TRY(session_.group().send(*backup, messages::kStatusReport, messages::pack(status_report)));
    notified_backup_ = for_aggregator;
    if (recording) received.emplace_back(aggregator, std::move(status_report));
  }
  for (const auto& [peer, status_report] : received) stalls_.update(peer, status_report, now);
  return received;
}

}  // namespace gossamer
