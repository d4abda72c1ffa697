// Backup workers: rounds that close without their last payloads.
#include <fmt/format.h>

#include "gossip/bucket_engine.h"

namespace gossamer {

// Backup workers: completes a phase without its missing payloads, provided that at least one has arrived.
//
// Among equally fast neighbours, the same one could arrive last in every round and never contribute. Late
// payloads therefore get a grace period of 1/8 of the time that the others took.
bool BucketEngine::go_without(OpenRound& round, const std::vector<Await>& missing) {
  if (missing.size() == round.awaits.size()) return false;
  const Time now = clock_.now();
  if (!round.patient_until) round.patient_until = now + (now - round.opened) / 8;
  if (now < *round.patient_until) return false;
  double rest = 1;
  for (const Await& await : missing) {
    missing_.insert({round.info.round, await.phase, await.from});
    for (const Edge& edge : round.edges.in)
      if (edge.peer == await.from) rest -= edge.weight;
  }
  // Rescale the remaining weights to sum to 1. If the self weight is negative, rescaling would overshoot, so
  // the local model replaces the missing ones instead.
  const double growth = round.edges.self_weight < 0 ? 1 : 1 / rest;
  round.edges.self_weight *= growth;
  for (Edge& edge : round.edges.in) edge.weight *= growth;
  return true;
}

bool BucketEngine::gap_is_full() const {
  return !missing_.empty() && next_round_ - missing_.begin()->round > setup_.max_lag;
}

// A missing payload eventually arrives unless its sender is gone. These graphs are strongly connected, so
// even a peer that has finished training learns of the round.
Result<> BucketEngine::check_missing() const {
  if (setup_.elastic) return {};
  for (const Key& key : missing_)
    if (gone_.contains(key.from))
      return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}, which is behind in round {}",
                                               key.from, key.round));
  return {};
}

}  // namespace gossamer
