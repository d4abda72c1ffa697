// Tensor fusion: neighbouring parts of a vector travel in common payloads, because each payload costs time
// beside that of its bytes.
//
// Each part keeps a mixer of its own, so the results have the same bits however the parts are merged.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "gossip/mixer.h"

namespace gossamer {

// Whole numbers, because all peers must merge alike on any processor.
struct BucketCost {
  std::int64_t ready_ns = 0;  // when its gradient is final, since the first part's was
  std::size_t bytes = 0;      // of its payload
};
struct LinearTime {
  std::int64_t startup_ns = 0;   // whatever the size
  std::int64_t ps_per_byte = 0;  // picoseconds
  std::int64_t of(std::size_t bytes) const {
    return startup_ns + static_cast<std::int64_t>(bytes) * ps_per_byte / 1000;
  }
};
struct ExchangeCost {
  LinearTime busy;   // until the next exchange can follow
  LinearTime total;  // until it has ended, which latency makes longer
};
struct FusionLimits {
  std::size_t exchanges = 0;
  std::size_t bytes = 0;  // of one exchange, unless a single part has more
};

// The parts are in the order of the vector, and a backward pass finishes the last ones first.  Returns the
// first part of each exchange, in ascending order, so that all exchanges have ended as early as possible; of
// several such ways one with the fewest exchanges.  The rule is that of Shi et al., "MG-WFBP: Efficient Data
// Communication for Distributed Synchronous SGD Algorithms" (INFOCOM 2019), where `busy` equals `whole`.
// REQUIRES: there is such a way within the limits.
std::vector<std::size_t> merge_buckets(std::span<const BucketCost> parts, const ExchangeCost& cost,
                                     const FusionLimits& limits);

struct FusedBucket {
  std::size_t count = 0;   // elements
  Mixer* mixer = nullptr;  // outlives the fused one
};

// What a part takes of a fused payload, if it needs so many bytes by itself.
std::size_t fused_size(std::size_t payload);

// One mixer for neighbouring parts, whose payloads it joins.  REQUIRES: the mixers are of one algorithm with
// common rounds, only one round is open at once, and the members do not change.
std::unique_ptr<Mixer> fuse(std::vector<FusedBucket> parts);

}  // namespace gossamer
