// Keeps gossip stable at the step sizes of DDP (docs/concepts/how-the-default-works.md).
//
// A peer computes its gradient before the exchange in flight is applied. In a direction of curvature h, its
// distance d from the mean then follows d[t+1] = -lr h d[t], which grows from lr h = 1 on. With a momentum of
// 0.9, DDP is stable up to 3.8. Most of a layer's curvature lies in one direction of its inputs, so each
// matrix has one direction along which its updates are shortened, for as long as they overshoot
// (kernels/damping.h). The same pass applies the multiplier of each tensor. It needs no communication.
//
// Where that is not enough, stabilizer.h has further remedies.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <span>

#include "base/state_archive.h"
#include "gossip/update/tensor_update.h"
#include "kernels/damping.h"

namespace gossamer {

// Damps and scales the updates of an optimizer in place, given a copy of the model from before them.
class UpdateAdjuster {
 public:
  // If `damps` is false, the updates are only scaled.
  explicit UpdateAdjuster(bool damps) : damps_(damps) {}

  // Optional. Sizes the workspace for a model with that many tensors. The slice of one process can begin and
  // end within a row, which adds two matrices (slice_updates()).
  void reserve(std::size_t tensors) { workspace_.max_matrices = tensors + 2; }
  // Call whenever `before` has become a new copy of the model.
  void begin_step() { adjusted_.clear(); }
  // Adjusts the updates from `before` to `model`. Only the first update of a tensor in a step is known, so
  // later ones are skipped. See adjust_matrices() for `rounding`. The stream must outlive this object.
  void adjust(Stream& stream, std::span<const TensorUpdate> updates, VectorView before, VectorView model,
              std::uint64_t rounding);

  void save(Stream& stream, const StateWriter& to) const;
  Result<> load(Stream& stream, const StateReader& from);

 private:
  const bool damps_;
  std::map<std::size_t, Buffer<float>> states_;  // by the offset of the matrix
  std::set<std::size_t> adjusted_;               // the offsets of this step
  DampingWorkspace workspace_;
};

}  // namespace gossamer
