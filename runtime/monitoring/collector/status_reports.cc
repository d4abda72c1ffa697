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
  ++losses_;
  if (losses_ == 1)
    loss_ = loss;
  else
    loss_ += (loss - loss_) / static_cast<double>(losses_);
}

StatusReport StatusReports::take(std::uint64_t step, double since_start) {
  SessionStats stats = session_.stats();
  losses_ = 0;
  Round round = stats.next_round;
  if (!stats.waiting_for.empty() && round > 0) --round;  // the last round that was begun is still open
  return {.step = step,
          .round = round,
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
    if (!session_.group().member(peer)) continue;
    if (!stalls_.has_report(peer)) return {};
    ++members;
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

Result<> StatusReports::send(const StatusReport& report, PeerId aggregator) {
  Group& group = session_.group();
  const std::string message = messages::pack(report);
  const bool is_aggregator = aggregator == group.rank();
  if (!is_aggregator) GOSSAMER_TRY(group.send(aggregator, messages::kStatusReport, message));

  // The backup also needs the first report after a wait for the aggregator, to learn that it has ended.
  const bool waits_for_aggregator =
      report.waiting_s > 0 && std::ranges::count(report.waiting_for, aggregator) > 0;
  if (is_aggregator || waits_for_aggregator || notified_backup_) {
    if (const auto backup = backup_of(aggregator))
      GOSSAMER_TRY(group.send(*backup, messages::kStatusReport, message));
  }
  notified_backup_ = waits_for_aggregator;
  return {};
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
    StatusReport own = take(step, since_start);
    GOSSAMER_TRY(send(own, aggregator));
    if (aggregator == session_.group().rank()) {
      // A new aggregator still has its predecessor's report, which would hide a deadlock.
      for (PeerId peer = 0; peer < session_.group().size(); ++peer)
        if (!session_.group().member(peer)) stalls_.remove(peer);
      received.emplace_back(aggregator, std::move(own));
    }
  }
  for (const auto& [peer, status_report] : received) stalls_.update(peer, status_report, now);
  return received;
}

}  // namespace gossamer
