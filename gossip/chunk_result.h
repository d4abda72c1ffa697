// Takes the result of a chunk from its mixer, once the chunk has run its phases.
//
// BucketEngine and the simulator's lockstep both end their chunks this way. Not thread-safe.
#pragma once

#include <cstdint>

#include "gossip/correction_norms.h"
#include "gossip/mixer.h"
#include "gossip/snapshot_store.h"

namespace gossamer {

// The parts of a bucket that a result passes through.
struct ChunkResult {
  Mixer& mixer;
  Stream& stream;
  SnapshotStore& snapshots;
  CorrectionNorms& norms;

  // Applies the result to the trainer's vector, or stores it for SnapshotStore::apply(). See that class for
  // `published`. REQUIRES: the chunk has been staged if it needs to be.
  void collect(ChunkExchange& exchange, bool rounds_overlap, std::uint64_t published) const;
  // For a delayed round whose mixer overwrites the snapshot (EngineSetup::lends_snapshots).
  void collect_lent_snapshot(ChunkExchange& exchange) const;
};

}  // namespace gossamer
