// Tensor fusion: adjacent buckets share a payload to amortize the per-message overhead.
//
// Each bucket keeps its own mixer, so results are bitwise identical for any grouping.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "gossip/mixer.h"

namespace gossamer {

// Costs are integers so that all peers compute the same grouping on any processor.
struct BucketCost {
  std::int64_t ready_ns = 0;  // when the gradient is ready, relative to the earliest bucket
  std::size_t bytes = 0;      // payload size
};
struct LinearTime {
  std::int64_t startup_ns = 0;   // fixed cost
  std::int64_t ps_per_byte = 0;  // picoseconds
  std::int64_t of(std::size_t bytes) const {
    return startup_ns + static_cast<std::int64_t>(bytes) * ps_per_byte / 1000;
  }
};
struct ExchangeCost {
  LinearTime busy;   // until the next exchange can start
  LinearTime total;  // until the exchange completes, including latency
};
struct FusionLimits {
  std::size_t exchanges = 0;
  std::size_t bytes = 0;  // per exchange; a single bucket may exceed it
};

// Groups buckets into exchanges so that the last exchange completes as early as possible, preferring fewer
// exchanges on ties. `buckets` are in vector order; the backward pass produces them in reverse. Returns the
// index of each group's first bucket, ascending. With busy == total this is Shi et al., "MG-WFBP: Efficient
// Data Communication for Distributed Synchronous SGD Algorithms", INFOCOM 2019. REQUIRES: some grouping
// satisfies `limits`.
std::vector<std::size_t> merge_buckets(std::span<const BucketCost> buckets, const ExchangeCost& cost,
                                       const FusionLimits& limits);

struct FusedBucket {
  std::size_t count = 0;   // elements
  Mixer* mixer = nullptr;  // must outlive the fused mixer
};

// Bytes that a payload of the given size occupies in a fused payload.
std::size_t fused_size(std::size_t payload);

// Returns a mixer that concatenates the payloads of adjacent buckets. REQUIRES: all mixers run the same
// synchronous algorithm, rounds do not overlap, and membership is fixed.
std::unique_ptr<Mixer> fuse(std::vector<FusedBucket> buckets);

}  // namespace gossamer
