// Backup workers: rounds that close without their last payloads.
#include <fmt/format.h>

#include "gossip/bucket_engine.h"

namespace gossamer {

// Ends a phase without payloads that have not come, unless those were all.
//
// Of two neighbours that are equally fast, the same one could come last in every round, and never count.  A
// few peers would then decide what all learn.  So the last ones get an eighth of the time that the others
// took.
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
  // The other weights grow until they sum to 1 again.  With a negative self weight they would exceed it, so
  // there the peer's own model takes the place of the missing ones.
  const double growth = round.edges.self_weight < 0 ? 1 : 1 / rest;
  round.edges.self_weight *= growth;
  for (Edge& edge : round.edges.in) edge.weight *= growth;
  return true;
}

bool BucketEngine::gap_is_full() const {
  return !missing_.empty() && next_round_ - missing_.begin()->round > setup_.max_lag;
}

// A payload that is missing will come: even a peer that has taken its last step hears of the round, because
// in all graphs of these algorithms payloads find a way back to each sender.  Unless the sender is gone.
Result<> BucketEngine::check_missing() const {
  if (setup_.elastic) return {};
  for (const Key& key : missing_)
    if (gone_.contains(key.from))
      return fail(Errc::peer_gone, fmt::format("lost the connection to peer {}, which is behind in round {}",
                                               key.from, key.round));
  return {};
}

}  // namespace gossamer
