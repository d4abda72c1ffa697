#include "transports/channel/pacer.h"

#include <algorithm>
#include <utility>

namespace gossamer::channel {
namespace {

// Whether `earlier` belongs to the hop before that of `payload`, and both have yet to arrive.
bool is_previous_hop(const Unacked& earlier, const Unacked& payload) {
  if (!payload.pending_hop || !earlier.pending_hop) return false;
  if (*payload.pending_hop == 0)
    return earlier.header.round + 1 == payload.header.round && *earlier.pending_hop > 0;
  return earlier.header.round == payload.header.round && earlier.header.bucket == payload.header.bucket &&
         *earlier.pending_hop + 1 == *payload.pending_hop;
}

}  // namespace

bool Pacer::is_saturated(const Peer& peer) {
  std::size_t in_pipeline = 0;
  for (const Unacked& payload : peer.outgoing.unacked)
    if (!payload.zero_copy && (payload.in_flight || payload.awaits_put())) ++in_pipeline;
  return in_pipeline >= peer.pacing.pipeline_depth;
}

// A put completes one round trip after its last byte is sent. If it took little more than a round trip, the
// link was partly idle; if it took much longer, it was queued behind other puts.
void Pacer::update_pipeline_depth(Peer& peer, Duration elapsed) {
  const Duration round_trip = peer.round_trip.value_or(Duration{});
  std::size_t& depth = peer.pacing.pipeline_depth;
  if (elapsed < 2 * round_trip && depth < kMaxPipelineDepth && is_saturated(peer)) {
    ++depth;
  } else if (elapsed > 4 * round_trip && depth > kMinPipelineDepth) {
    --depth;
  }
}

// A NIC shares its bandwidth among connections, so a payload of the next round would slow down an unfinished
// payload of the current round and delay its receiver. Peers would drift apart, and rounds would take up to
// twice as long.
//
// A put completes one round trip after its last byte is sent, so waiting does not pay off when the round trip
// dominates the transfer time. A put to a stopped peer never completes, so each put is waited for only once.
Time Pacer::previous_round_deadline(const Unacked& payload, const PutInFlight& oldest) const {
  if (!environment_.setup.shares_rounds) return Time{};
  if (oldest.size == 0 || oldest.overtaken || oldest.round >= payload.header.round) return Time{};
  const Duration head_start = payload.ready - oldest.ready;
  const Peer* const receiver = peers_.find(oldest.peer);
  if (!receiver || !receiver->reachable()) return Time{};
  if (!receiver->round_trip || head_start / 4 < *receiver->round_trip) return Time{};
  return payload.ready + 8 * head_start;
}

// A late peer already has its neighbours' payloads, so it can send several hops at once. They would share its
// NIC, and the first one, for which a neighbour is waiting, would arrive with the last. That neighbour would
// be late in turn, and all further rounds would take up to twice as long. On a socket, it is not enough that
// the put has completed, because another connection can overtake the bytes that the kernel still holds.
//
// Waiting costs a round trip, so it applies only if most of a much longer transfer is still to come.
Time Pacer::previous_hop_deadline(PeerId to, const Unacked& payload) const {
  constexpr int kMinRoundTrips = 4;  // per transfer
  constexpr int kTimeoutFactor = 8;  // a transfer to a stopped peer never ends
  Time deadline;
  if (!payload.pending_hop || payload.attempts > 0) return deadline;
  for (const auto& [id, peer] : peers_) {
    if (id == to || !peer->reachable() || !peer->round_trip) continue;
    const Duration transfer_time = peer->pacing.hop_transfer_time;
    if (transfer_time <= kMinRoundTrips * *peer->round_trip) continue;
    Duration expected{};  // for `earlier` and the payloads before it
    for (const Unacked& earlier : peer->outgoing.unacked) {
      expected += transfer_time;
      if (!is_previous_hop(earlier, payload)) continue;
      const Duration head_start = payload.ready - earlier.last_attempt.value_or(payload.ready);
      if (head_start < expected / 2) deadline = std::max(deadline, earlier.ready + kTimeoutFactor * expected);
    }
  }
  return deadline;
}

// As in TCP (RFC 6298), only payloads that arrive at their first attempt are timed, so that an outage does
// not pass for a slow transfer.
void Pacer::on_arrival(Peer& peer, Unacked& payload) const {
  constexpr int kAveragedTransfers = 32;
  if (!payload.pending_hop) return;
  payload.pending_hop.reset();
  PacingState& pacing = peer.pacing;
  const Time now = environment_.clock.now();
  const std::optional<Time> previous_arrival = std::exchange(pacing.last_hop_arrival, now);
  if (payload.attempts != 1 || !payload.last_attempt) return;
  const Time first_in_line = *std::max(payload.last_attempt, previous_arrival);
  const Duration elapsed = now - first_in_line;
  pacing.timed_transfers = std::min(pacing.timed_transfers + 1, kAveragedTransfers);
  pacing.hop_transfer_time += (elapsed - pacing.hop_transfer_time) / pacing.timed_transfers;
}

// A put over a socket completes once the kernel has its bytes, so there the acknowledgement marks the
// arrival.
Duration Pacer::count_sending_time(Peer& peer) const {
  PacingState& pacing = peer.pacing;
  if (!pacing.sending_since) return Duration::zero();
  const Time now = environment_.clock.now();
  const Duration added = now - *pacing.sending_since;
  pacing.sending_time += added;
  const auto is_on_its_way = [](const Unacked& payload) { return payload.in_flight || payload.awaits_ack; };
  if (std::ranges::any_of(peer.outgoing.unacked, is_on_its_way)) {
    pacing.sending_since = now;
  } else {
    pacing.sending_since.reset();
  }
  return added;
}

}  // namespace gossamer::channel
