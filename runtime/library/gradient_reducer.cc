#include "runtime/library/gradient_reducer.h"

#include <algorithm>

#include "runtime/config/composition.h"
#include "runtime/node/node.h"

namespace gossamer {

GradientReducer::GradientReducer(const TensorMemory& memory, std::span<const TensorView> parameters,
                                 const ExchangeOptions& options)
    : memory_(memory),
      gradients_(memory, parameters),
      supports_segments_(supports_segments(options)),
      added_(parameters.size()) {}

bool GradientReducer::has_any() const {
  return std::find(added_.begin(), added_.end(), true) != added_.end();
}

// All peers send the buckets in the same order, whatever the order of their backward passes.
Result<> GradientReducer::add(ExchangeSession& session, std::size_t index, void* gradient, double lr) {
  gradients_.set_data(index, gradient);
  if (!has_any() && session.exact_steps().overlaps_gradient(gradients_.size()))
    GOSSAMER_TRY(session.exact_steps().begin_gradient(VectorView(gradients_.segments())));
  added_[index] = true;
  if (!session.layerwise().active())
    return session.exact_steps().averages_exactly() ? add_parts(session) : Result<>();
  gradients_.read(index);
  const std::span<const Bucket> buckets = session.layerwise().buckets();
  while (complete_tensors_ < added_.size() && added_.rbegin()[complete_tensors_]) {
    const std::size_t complete_from = gradients_[added_.size() - ++complete_tensors_].offset;
    while (sent_buckets_ < buckets.size() && buckets.rbegin()[sent_buckets_].offset >= complete_from) {
      const std::size_t bucket = buckets.size() - ++sent_buckets_;
      const auto range = gradients_.copy().subspan(buckets[bucket].offset, buckets[bucket].layout.size());
      GOSSAMER_TRY(session.layerwise().gradient(bucket, memory_.vector(range), lr));
    }
  }
  return {};
}

Result<> GradientReducer::add_parts(ExchangeSession& session) {
  while (complete_tensors_ < added_.size() && added_.rbegin()[complete_tensors_]) {
    VectorSegment tensor = gradients_[added_.size() - ++complete_tensors_];
    tensor.offset = 0;
    Vector part = memory_.vector({});
    part.size = tensor.count;
    part.segments = {&tensor, 1};
    if (part.size > 0) GOSSAMER_TRY(session.exact_steps().add_gradient(part));
  }
  return {};
}

void GradientReducer::reset() {
  added_.assign(added_.size(), false);
  complete_tensors_ = sent_buckets_ = 0;
}

Result<> GradientReducer::reduce(ExchangeSession& session, Node* node, std::span<void* const> gradients,
                                 double lr, const Hook& before_algorithm) {
  for (std::size_t i = 0; i < gradients.size(); ++i) gradients_.set_data(i, gradients[i]);
  if (!session.layerwise().active()) reset();
  const Vector in_place = gradients_.in_place();
  const bool in_exact_start = session.exact_steps().in_exact_start();
  if (!node && !session.needs_gradients() && !in_exact_start) return before_algorithm(in_place.view());

  const auto pass = [&](Vector vector) -> Result<> {
    if (node) return node->gradient(session, vector, lr, [&] { return before_algorithm(vector.view()); });
    GOSSAMER_TRY(before_algorithm(vector.view()));
    return session.gradient(vector, lr);
  };
  const bool accepts_segments = !node && (supports_segments_ || in_exact_start);
  if (session.layerwise().active()) {
    for (std::size_t i = gradients.size(); i-- > 0;) {
      if (!added_[i]) GOSSAMER_TRY(add(session, i, gradients[i], lr));
    }
    reset();
  } else if (in_place.segments.empty() || accepts_segments) {
    return pass(in_place);
  } else {
    gradients_.read();
  }
  GOSSAMER_TRY(pass(memory_.vector(gradients_.copy())));
  gradients_.write();
  return {};
}

}  // namespace gossamer
