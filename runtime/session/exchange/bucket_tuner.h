// Chooses how to fuse buckets from measurements (bucket_mib: auto).
//
// The first rounds use as few groups as possible and record when each gradient becomes ready. All peers then
// time a few rounds on dummy vectors, average their measurements, and derive the same groups from them.
#pragma once

#include <memory>
#include <vector>

#include "runtime/group/collectives.h"
#include "runtime/session/exchange/vector_exchange.h"

namespace gossamer {

class BucketTuner {
 public:
  // The references must outlive this object. `log` may be null.
  BucketTuner(const SessionEnv& env, DataPlane& data, VectorExchange& exchange, Collectives& collectives,
              Log* log)
      : env_(env),
        data_(data),
        exchange_(exchange),
        collectives_(collectives),
        log_(log),
        ready_(data.mixers().buckets().size()) {}

  Result<> gradient_ready(std::size_t bucket, bool first_of_step);
  // Call after each round, on all peers. Regroups the buckets once, after the warm-up rounds.
  Result<> round_completed();

 private:
  struct Probe {
    Layout layout;
    std::vector<std::unique_ptr<Mixer>> mixers;
  };

  Result<> tune();
  Result<float> time_round(std::size_t vectors, std::size_t elements, const EngineStats& stats);
  Result<> switch_groups(std::span<const EngineBucket> groups, Round next_round, const EngineStats& stats);

  const SessionEnv& env_;
  DataPlane& data_;
  VectorExchange& exchange_;
  Collectives& collectives_;
  Log* log_;
  Round rounds_ = 0;
  std::vector<float> ready_;  // by bucket, in seconds after first_ready_
  Time first_ready_;
  std::vector<std::unique_ptr<Probe>> probes_;  // kept while the engine may refer to them
};

}  // namespace gossamer
