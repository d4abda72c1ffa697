#include "gossip/backup_workers.h"

#include <fmt/format.h>
#include <algorithm>

#include "base/random.h"

namespace gossamer {

void BackupWorkers::rotate_receivers(Plan& plan, Round round) const {
  if (max_missing_ == 0) return;
  for (Outgoing& what : plan.send) {
    if (what.to.empty()) continue;
    const auto shift = static_cast<std::ptrdiff_t>(mix_seed(self_, round) % what.to.size());
    std::rotate(what.to.begin(), what.to.begin() + shift, what.to.end());
  }
}

bool BackupWorkers::skip_missing(OpenRound& round, ChunkExchange& exchange, std::span<const Await> missing,
                                 Time now) {
  if (missing.size() == exchange.awaits.size()) return false;
  // Among equally fast neighbours, the same one could arrive last in every round and never contribute. Late
  // payloads therefore get a grace period of 1/8 of the time that the others took.
  if (!exchange.grace_deadline) exchange.grace_deadline = now + (now - round.opened) / 8;
  if (now < *exchange.grace_deadline) return false;

  Neighbourhood& edges = round.hops.front();
  double remaining_weight = 1;
  for (const Await& await : missing) {
    skipped_.insert(exchange.key_of(await));
    for (const Edge& edge : edges.in)
      if (edge.peer == await.from) remaining_weight -= edge.weight;
  }
  // Rescale the remaining weights to sum to 1. If the self weight is negative, rescaling would overshoot, so
  // the local model replaces the missing ones instead.
  const double growth = edges.self_weight < 0 ? 1 : 1 / remaining_weight;
  edges.self_weight *= growth;
  for (Edge& edge : edges.in) edge.weight *= growth;
  return true;
}

void BackupWorkers::forget(PeerId peer) {
  std::erase_if(skipped_, [peer](const Inbox::Key& key) { return key.from == peer; });
}

std::optional<PeerId> BackupWorkers::lagging_sender(Round next_round) const {
  if (skipped_.empty()) return std::nullopt;
  const Inbox::Key& oldest = *skipped_.begin();
  if (next_round - oldest.round <= max_lag_) return std::nullopt;
  return oldest.from;
}

void BackupWorkers::add_senders(std::set<PeerId>& senders) const {
  for (const Inbox::Key& key : skipped_) senders.insert(key.from);
}

// A skipped payload eventually arrives unless its sender is gone. These graphs are strongly connected, so
// even a peer that has finished training learns of the round.
Result<> BackupWorkers::check_senders(const std::set<PeerId>& gone) const {
  for (const Inbox::Key& key : skipped_)
    if (gone.contains(key.from))
      return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}, which is behind", key.from));
  return {};
}

}  // namespace gossamer
