#include "runtime/control/mesh/failure_detector.h"

#include <algorithm>
#include <utility>

namespace gossamer::control {
namespace {

// A silent peer is reported after the first time, and then at the given interval.
constexpr Duration kSilence = std::chrono::seconds(10);
constexpr Duration kSilenceInterval = std::chrono::minutes(1);

}  // namespace

FailureDetector::FailureDetector(const ControlOptions& options, MemberTable& members,
                                 PeerConnections& connections, Log& log)
    : interval_(options.heartbeat_interval),
      timeout_(options.heartbeat_timeout),
      members_(members),
      connections_(connections),
      log_(log),
      last_activity_(options.peers) {}

// Returns false if the peer is a target already.
bool FailureDetector::add_target(PeerId rank) {
  if (!targets_.insert(rank).second) return false;
  record_activity(rank);
  connections_.open(rank);
  return true;
}

void FailureDetector::update_targets() {
  if (!members_.active()) return;  // a leaving peer takes on no new targets
  for (const PeerId rank : members_.successors()) add_target(rank);
}

void FailureDetector::review_targets(Instant now) {
  // The overlay is no longer repaired, so it may have no other peer that monitors the coordinator.
  if (members_.run_is_ending()) {
    for (PeerId rank = 0; rank < members_.size(); ++rank)
      if (members_.alive(rank) && connections_.outbound(rank)) add_target(rank);
    return;
  }
  // One long link per interval keeps their handshakes from competing with the start of the run.
  for (const PeerId rank : members_.far_successors())
    if (add_target(rank)) break;

  const std::set<PeerId> neighbours = members_.neighbours();
  const auto is_silent = [&](PeerId rank) { return now - last_activity_[rank] >= timeout_ / 2; };
  std::erase_if(targets_, [&](PeerId rank) { return !neighbours.contains(rank) && !is_silent(rank); });
  // A silent predecessor may only be unaware of this peer.
  for (const PeerId rank : neighbours)
    if (connections_.inbound(rank) && is_silent(rank)) probe(rank, now);
}

// Gives a peer that is not a target half of the timeout to respond.
void FailureDetector::probe(PeerId rank, Instant now) {
  if (add_target(rank)) last_activity_[rank] = now - timeout_ / 2;
}

// The metrics aggregator cannot always name a silent peer, because it may be that peer.
void FailureDetector::report_silence(PeerId rank, Duration silent, Duration since_last_tick) {
  const auto reports_due = [](Duration time) {
    return (time + kSilenceInterval - kSilence) / kSilenceInterval;
  };
  if (silent < kSilence || silent > timeout_ || reports_due(silent) == reports_due(silent - since_last_tick))
    return;
  log_.warn(
      "peer {} on {} (pid {}) has been silent for {:.0f} s; waiting for up to {:g} s (timeouts.heartbeat)",
      rank, members_[rank].host(), members_[rank].pid(), seconds(silent), seconds(timeout_));
}

void FailureDetector::tick() {
  const Instant now = steady_now();
  const Duration gap = now - std::exchange(last_tick_, now);
  if (gap > std::max(std::min(timeout_, kSilence) / 2, 3 * interval_)) {
    // Frames that arrived meanwhile are still unread, so the silence is not evidence against other peers.
    log_.warn("control: this process was suspended or starved of CPU time for {:.2f} s", seconds(gap));
    std::ranges::fill(last_activity_, now);
  }
  if (!members_.in_run()) return;
  if (members_.active()) review_targets(now);

  wire::Frame ping;
  ping.mutable_ping()->set_count(++pings_);
  for (const PeerId rank : targets_)
    if (ControlLink* link = connections_.outbound(rank)) link->send(ping);

  std::size_t probes = 0;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    if (targets_.contains(rank)) report_silence(rank, now - last_activity_[rank], gap);
    if (!monitors(rank) || now - last_activity_[rank] <= timeout_) continue;
    declare_dead(rank, wire::Departure::HEARTBEAT_TIMEOUT);
    probes += 2;
  }
  update_targets();  // the new successors get the whole timeout
  // The probes double as long as they fail, so a peer that is cut off finds that out in O(log N) timeouts.
  for (std::size_t distance = 1; probes > 0 && members_.active() && distance < members_.size(); ++distance) {
    const auto rank = static_cast<PeerId>((members_.self() + distance) % members_.size());
    if (!members_.alive(rank)) continue;
    --probes;
    probe(rank, now);
  }
}

void FailureDetector::declare_dead(PeerId rank, wire::Departure::Kind kind) {
  members_.declare_dead(rank, kind, steady_now() - last_activity_[rank]);
}

}  // namespace gossamer::control
