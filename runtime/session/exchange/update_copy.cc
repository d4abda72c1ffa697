#include "runtime/session/exchange/update_copy.h"

#include <utility>

#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"

namespace gossamer {
namespace {

// The lookahead that gives the midpoint of the last update; see gossip/update/stabilizer.h.
constexpr float kMidpoint = -0.5f;

void negate(Stream& stream, VectorView vector) { update_view(stream, -2, vector, vector); }

}  // namespace

std::vector<MomentumRange> lookahead_with(Stabilizer::Remedy remedy, std::span<const MomentumRange> momentum,
                                          std::size_t size) {
  if (remedy == Stabilizer::Remedy::none) return {momentum.begin(), momentum.end()};
  if (remedy == Stabilizer::Remedy::midpoints) return {{.count = size, .momentum = kMidpoint}};
  return {};  // a round that is not delayed needs no prediction
}

UpdateCopy::UpdateCopy(const ExchangeOptions& options, const Layout& layout, Stream& stream)
    : options_(options), stream_(stream), damps_(damps_updates(options)), adjuster_(damps_) {
  adjuster_.reserve(layout.tensors().size());
  if (damps_ && !options.mixing.lookahead) copy_ = format_.emplace(stream, layout, nullptr).allocate();
}

void UpdateCopy::begin(VectorView model) {
  const VectorView copy = format_->view(copy_);
  copy_view(stream_, model, copy);
  std::vector<VectorSegment> segments;
  copy.for_each_segment([&](const VectorSegment& segment) { segments.push_back(segment); });
  begin_with(std::move(segments));
}

void UpdateCopy::begin_with(std::vector<VectorSegment> copy) {
  adjuster_.begin_step();
  before_update_ = std::move(copy);
}

void UpdateCopy::adjust(std::span<const TensorUpdate> updates, VectorView model, std::uint64_t rounding) {
  adjuster_.adjust(stream_, updates, VectorView(before_update_), model, rounding);
}

// An exact average must leave the models equal.
bool UpdateCopy::mixes_midpoint(Stabilizer::Remedy remedy) const {
  return remedy == Stabilizer::Remedy::midpoints && !options_.mixing.lookahead && has_begun() &&
         options_.synchronization.average_every == 0;
}

void UpdateCopy::move_to_midpoint(VectorView model) {
  const VectorView copy = format_->view(copy_);
  // Rounding the midpoint first makes both halves exact for 16-bit weights.
  const ExtrapolatedRange all[] = {{.count = model.size(), .factor = kMidpoint}};
  extrapolate(stream_, all, model, copy);
  update_view(stream_, -1, model, copy);  // copy = model - midpoint
  negate(stream_, copy);
  update_view(stream_, 1, copy, model);  // model = midpoint
}

void UpdateCopy::return_from_midpoint(VectorView model) {
  const VectorView copy = format_->view(copy_);
  negate(stream_, copy);
  update_view(stream_, 1, copy, model);
}

}  // namespace gossamer
