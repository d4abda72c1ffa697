#include "runtime/monitoring/collector/peer_totals.h"

#include <cmath>

namespace gossamer {

SessionStats PeerTotals::stats() const {
  SessionStats stats = counters_.total_stats();
  stats.all_bytes_sent += accountant_.earlier_traffic().sent;
  stats.all_bytes_received += accountant_.earlier_traffic().received;
  return stats;
}

void PeerTotals::set_node_counts(const NodeCounts& others) {
  node_counts_ = others;
  account_for_node(others);
}

void PeerTotals::account_for_node(const NodeCounts& others) {
  accountant_.set_node_traffic({others.all_bytes_sent, others.all_bytes_received});
}

void PeerTotals::update_account_traffic() {
  const SessionStats stats = counters_.session_stats();
  accountant_.set_session_traffic({stats.all_bytes_sent, stats.all_bytes_received});
}

std::optional<IntervalRecord> PeerTotals::read_counters(std::uint64_t step) const {
  if (!session_.attached()) return std::nullopt;
  const SessionStats totals = stats();
  IntervalRecord record{.peer = session_.rank(),
                        .step = step,
                        .round = totals.rounds,
                        .epoch = setup_.length.epoch_at(step),
                        .seconds = stopped() ? final_seconds_ : counters_.elapsed(),
                        .learning_rate = kUnknown,
                        .samples_per_s = kUnknown,
                        .bytes_sent = totals.bytes_sent + node_counts_.bytes_sent,
                        .bytes_received = totals.bytes_received + node_counts_.bytes_received,
                        .staleness = Staleness(totals.staleness.begin(), totals.staleness.end()),
                        .excluded = session_->group().is_excluded()};
  if (totals.rounds > 0)
    record.correction_norm = std::hypot(totals.correction_norm, node_counts_.correction_norm);
  return record;
}

void PeerTotals::stop_clock() {
  final_seconds_ = counters_.elapsed();
  final_waited_ = stats().waited;
}

void PeerTotals::stop_counters(Duration last_rounds_wait, std::uint64_t discarded_bytes) {
  final_seconds_ += seconds(last_rounds_wait);
  final_waited_ += last_rounds_wait;
  final_stats_ = stats();
  final_stats_->bytes_received -= discarded_bytes;
}

PeerSummary PeerTotals::summary() const {
  const SessionStats totals = final_stats_ ? *final_stats_ : stats();
  PeerSummary summary{.peer = session_.rank(),
                      .host = session_->group().host(session_.rank()),
                      .rounds = totals.rounds,
                      .samples = setup_.samples,
                      .bytes_sent = totals.bytes_sent + node_counts_.bytes_sent,
                      .bytes_received = totals.bytes_received + node_counts_.bytes_received,
                      .wall_s = counters_.elapsed(),
                      .compute_s = seconds(counters_.compute_time()),
                      .wait_s = seconds(totals.waited),
                      .excluded = session_->group().is_excluded()};
  if (final_stats_) {
    summary.wall_s = final_seconds_;
    summary.wait_s = seconds(final_waited_);
  }
  return summary;
}

}  // namespace gossamer
