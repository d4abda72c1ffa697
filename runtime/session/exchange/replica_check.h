// Detects replicas of the model that diverge although the peers average their gradients. ExactSteps uses it.
//
// There are two checks. compare() examines every weight, but must read the whole model on the host, so it
// runs rarely. In between, each peer attaches digest() to a message that it sends anyway, and the coordinator
// calls find_difference(). The digest holds the largest magnitude in each tensor after the last step, which
// most mistakes change at once.
//
// Both tolerate optimizers that round differently on different hardware. The tolerance is relative to each
// tensor and weight, so that large weights do not hide errors in small ones.
//
// If the optimizers' states differ, so do their updates. The digest then describes the gradients that the
// optimizers have received instead, which must still be equal.
//
// Not thread-safe. Call it without the engine's lock.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "runtime/group/collectives.h"

namespace gossamer {

class ReplicaCheck {
 public:
  // The largest magnitude in each tensor. A list is empty if it has not been recorded.
  struct Digest {
    std::vector<float> weights;
    std::vector<float> gradients;
  };
  using Digests = std::map<PeerId, Digest>;

  // The references must outlive this object.
  ReplicaCheck(const Layout& layout, DataPlane& data, const PeerTracker& peers, Collectives& collectives)
      : layout_(layout),
        data_(data),
        peers_(peers),
        collectives_(collectives),
        peaks_(layout.tensors().size()) {}

  // Puts DataPlane::checked_magnitudes() into the digest.
  void record_weights();
  // See ExactSteps::applied_gradient().
  void add_gradients(std::span<const float> magnitudes);
  void clear() { digest_ = {}; }
  const Digest& digest() const { return digest_; }

  // Describes a difference between the peers' digests. Returns an empty string if there is none.
  std::string find_difference(const Digests& digests) const;

  // Collective. Describes a difference between the model of `source` and that of a peer that `takes_part`, or
  // returns an empty string. Errors: not_found if the source has failed.
  Result<std::string> compare(PeerId source, bool takes_part);

 private:
  struct TensorDistance;

  Result<std::vector<TensorDistance>> distances_from(PeerId source);
  std::string describe(std::size_t tensor, PeerId first, PeerId second, double distance) const;

  const Layout& layout_;
  DataPlane& data_;
  const PeerTracker& peers_;
  Collectives& collectives_;
  Digest digest_;
  // The largest weight that each tensor has ever had. Its rounding errors remain if the tensor shrinks.
  std::vector<float> peaks_;
};

}  // namespace gossamer
