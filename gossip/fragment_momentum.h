// The outer momentum of gossip that exchanges one fragment of the model per step.
//
// Peers drift apart while a fragment waits for its turn. This class therefore shortens their updates by the
// factor 1 - outer, and restores the length after the fragment has been mixed, as in GASLoC:
//
//     x = mixed + outer (mixed - anchor);      anchor = mixed
//
// Instead of the anchor, the class stores the *displacement* x - anchor, which is the sum of its own last
// step, the shortened updates and the correction from mixing. Anything else that changes the weights, such as
// pruning or a hand-written update, is neither shortened nor amplified. Weights that nobody updates never
// move.
//
//   momentum.step(model, ranges, seed);                              // before the optimizers of every step
//   adjuster.adjust(stream, momentum.attach(updates, ranges), ...);  // after each of them
//   momentum.add_correction(offset, correction);                     // when a chunk has been mixed
//
// It holds one fp32 vector in the stream's memory. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "base/state_archive.h"
#include "base/vector_view.h"
#include "gossip/update/lookahead.h"
#include "gossip/update/tensor_update.h"
#include "kernels/buffer.h"

namespace gossamer {

class FragmentMomentum {
 public:
  // For a vector of `size` elements. `stream` must outlive this object. Throws std::bad_alloc.
  FragmentMomentum(Stream& stream, std::size_t size) : stream_(stream), displacement_(&stream, size) {}

  // Whether any step() has had a range with an outer momentum. Until then, nothing needs to be added.
  bool started() const { return started_; }

  // Returns `updates` with the outer momenta of `ranges`, and splits those that have several. An
  // UpdateAdjuster (gossip/update/damping.h) then shortens and records them in the pass that it makes anyway.
  std::vector<TensorUpdate> attach(std::span<const TensorUpdate> updates,
                                   std::span<const MomentumRange> ranges);
  // Records what mixing adds to the chunk that begins at `offset`.
  void add_correction(std::size_t offset, VectorView correction);
  // Moves the chunks of `model` that have been mixed since the last call. `ranges` are sorted and disjoint,
  // and elements outside them stay as they are. `rounding` seeds the rounding of 16-bit weights.
  void step(VectorView model, std::span<const MomentumRange> ranges, std::uint64_t rounding);

  // Save and restore the state for a checkpoint. Errors: corrupt.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);
  // Whether `from` has the output of save().
  static bool is_saved_in(const StateReader& from);

 private:
  Stream& stream_;
  Buffer<float> displacement_;
  std::map<std::size_t, std::size_t> mixed_;  // the sizes of the chunks that await step(), by offset
  bool started_ = false;
};

}  // namespace gossamer
