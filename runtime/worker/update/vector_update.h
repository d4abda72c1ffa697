// Connects a C++ training loop to the UpdateRule. The built-in trainer and the C++ library both use it.
//
// In such a loop, one optimizer updates all tensors, and the gradient is a VectorView. This class does the
// work on that vector, which gossamer/_optim does for PyTorch, and leaves all decisions to the rule:
//
//   update.clip(stream, gradient, max_norm);  // optional
//   update.scale(normalization);              // these two only with an adaptive optimizer
//   update.observe(stream, gradient);
//   update.begin(optimizer);
//   ...                                       // run the optimizer
//   update.share_moments(stream, squares);    // only with Adam
//   update.end();
//   worker.step(lr, loss);
//   update.report();
//
// The gradient is in the memory of `stream`, which must outlive this object. Calls with a stream wait for it,
// and throw std::bad_alloc if its memory runs out. Not thread-safe.
#pragma once

#include <optional>
#include <vector>

#include "base/layout.h"
#include "base/log.h"
#include "base/vector_view.h"
#include "kernels/buffer.h"
#include "kernels/gradient_sketch.h"
#include "runtime/worker/update/update_rule.h"

namespace gossamer {

class VectorUpdate {
 public:
  // `layout` is that of the whole model. See UpdateRule for the other arguments.
  VectorUpdate(UpdateHost& host, UpdateStatistics& statistics, const Layout& layout,
               ClippingOptions clipping = {});

  UpdateRule& rule() { return rule_; }

  // Clips the gradient in place, and returns the norm of the peers' mean gradient.
  // CombinedBatch::clips_after_reduction() says when to call it.
  Result<double> clip(Stream& stream, VectorView gradient, double max_norm);
  // The two halves of that, for a caller that runs several peers. One with a spike needs the sketches of the
  // others. A sketch begins with the squared norm of its gradient.
  Result<HostValues> sketch(Stream& stream, VectorView gradient);
  Result<double> clip(Stream& stream, VectorView gradient, const HostValues& measured, double max_norm);

  // Returns the optimizer's settings for this step. Call it at most once per step.
  Multipliers scale(const Normalization& normalization);
  // Samples the final gradient for later multipliers. Does nothing without scale().
  Result<> observe(Stream& stream, VectorView gradient);

  // Optional, between scale() and begin(). If it returns a split, the optimizer must use it in this step.
  std::optional<MomentumSplit> momentum_split(double momentum);
  // Call just before the optimizer, and describe it by its `momentum`, `nesterov`, `decay`, `lr` and
  // `frozen`. Unless it `decays_vectors`, its decay skips tensors with fewer than two dimensions.
  Result<> begin(ParameterGroup optimizer, bool decays_vectors = true);
  // Takes Adam's second moments after its update and observe(), and may change them; see
  // UpdateRule::take_moment_work(). REQUIRES: no tensor spans several segments.
  Result<> share_moments(Stream& stream, VectorView squares);
  // Call in every step, just before Worker::step(). After begin(), it adjusts the optimizer's update.
  Result<> end();
  // Call once the step is counted. Adds to the metrics, and logs the rule's warnings.
  void report();

 private:
  std::vector<float> read_samples(Stream& stream, VectorView vector);
  bool normalizes_momentum() const;

  UpdateStatistics& statistics_;
  Log& log_;
  UpdateRule rule_;
  std::vector<std::uint32_t> all_tensors_;
  std::vector<std::size_t> sample_offsets_;  // in the model

  // Scratch space in the stream's memory.
  Buffer<device::GradientPart> parts_;
  Buffer<float> partial_sketches_;
  Buffer<float> sample_;
  Buffer<float> moment_workspace_;

  // The current step.
  std::optional<ScaledUpdate> scaled_;
  std::vector<ParameterGroup> groups_;
  bool accepts_split_ = false;
};

}  // namespace gossamer
