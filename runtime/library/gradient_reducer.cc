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

Result<> GradientReducer::add(ExchangeSession& session, std::size_t index, void* gradient, double lr) {
  gradients_.set_data(index, gradient);
  if (!has_any() && session.exact_steps().overlaps_gradient(gradients_.size()))
    GOSSAMER_TRY(session.exact_steps().begin_gradient(VectorView(gradients_.segments())));
  added_[index] = true;
  if (session.layerwise().active()) {
    gradients_.read(index);
    return send_complete_buckets(session, lr);
  }
  if (session.exact_steps().averages_exactly()) return add_parts(session);
  return {};
}

const VectorSegment* GradientReducer::take_next_tensor() {
  if (complete_tensors_ == added_.size()) return nullptr;
  const std::size_t index = added_.size() - 1 - complete_tensors_;
  if (!added_[index]) return nullptr;
  ++complete_tensors_;
  return &gradients_[index];
}

// All peers send the buckets in the same order, whatever the order of their backward passes.
Result<> GradientReducer::send_complete_buckets(ExchangeSession& session, double lr) {
  const std::span<const Bucket> buckets = session.layerwise().buckets();
  while (const VectorSegment* const tensor = take_next_tensor()) {
    while (sent_buckets_ < buckets.size()) {
      const std::size_t index = buckets.size() - 1 - sent_buckets_;
      const Bucket& bucket = buckets[index];
      if (bucket.offset < tensor->offset) break;
      ++sent_buckets_;
      const std::span<float> range = gradients_.copy().subspan(bucket.offset, bucket.layout.size());
      GOSSAMER_TRY(session.layerwise().gradient(index, memory_.vector(range), lr));
    }
  }
  return {};
}

// Feeds an exact average that runs during the backward pass.
Result<> GradientReducer::add_parts(ExchangeSession& session) {
  while (const VectorSegment* const next = take_next_tensor()) {
    VectorSegment tensor = *next;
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
  complete_tensors_ = 0;
  sent_buckets_ = 0;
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
