#include "runtime/worker/update_rule.h"

#include "kernels/convert.h"

namespace gossamer {

UpdateRule::UpdateRule(Worker& worker, LrScaleEstimator& estimator, Layout layout, const LocalGroup& group,
                       double fixed_scale, Log& log)
    : worker_(worker),
      estimator_(estimator),
      layout_(std::move(layout)),
      fixed_scale_(fixed_scale),
      is_leader_(group.is_leader()),
      log_(log) {
  std::vector<std::vector<std::size_t>> shapes;
  for (const Tensor& tensor : layout_.tensors()) {
    shapes.push_back(tensor.shape);
    keys_.push_back(static_cast<std::uint32_t>(keys_.size()));
    positions_.push_back(
        choose_sample(tensor.count, layout_.tensors().size(), layout_.size(), group.rank, group.size));
  }
  columns_ = damped_columns(shapes);
}

const Multipliers& UpdateRule::multipliers(const Normalization& normalization, double spike_share) {
  normalization_ = normalization;
  multipliers_ = {.second_moment = normalization.second_moment};
  if (worker_.session().exact_steps().in_exact_start()) return *multipliers_;
  if (measures())
    multipliers_ =
        estimator_.shadow().multipliers(keys_, normalization, worker_.member_count(), 0, spike_share);
  else if (fixed_scale_ > 0)
    multipliers_->lr_scale = fixed_scale_;
  return *multipliers_;
}

void UpdateRule::observe(Stream& stream, VectorView gradient) {
  if (!measures()) return;
  std::vector<VectorSegment> elements;
  for (const std::uint32_t key : keys_) {
    const auto [first, stride, count] = positions_[key];
    for (std::size_t i = 0; i < count; ++i)
      gradient.subspan(layout_.tensors()[key].offset + first + i * stride, 1)
          .for_each_segment([&](VectorSegment element) {
            element.offset = elements.size();
            elements.push_back(element);
          });
  }
  if (sample_.size() != elements.size()) sample_ = Buffer<float>(&stream, elements.size());
  if (!elements.empty()) read_view(stream, VectorView(elements), sample_.span());

  const OnHost<float> values(&stream, sample_.span());
  std::span<const float> rest = values.span();
  std::vector<TensorSample> samples;
  for (const std::uint32_t key : keys_) {
    const Tensor& tensor = layout_.tensors()[key];
    samples.push_back({key, tensor.count, tensor.shape.size() > 1, rest.first(positions_[key].count)});
    rest = rest.subspan(positions_[key].count);
  }
  estimator_.observe(samples, normalization_, multipliers_.value(),
                     worker_.session().exact_steps().in_exact_start());
}

Result<> UpdateRule::begin(const TensorUpdate& all) {
  if (!worker_.session().sees_update()) return {};
  update_ = all;
  const MomentumRange range{0, layout_.size(), all.momentum};
  return worker_.begin_update({&range, 1});
}

Result<> UpdateRule::end() {
  if (!update_) return {};
  // The updates of Lion and Muon have the same size in all directions, so none overshoots.
  const bool damps = !multipliers_ || normalization_.momentum == 0;
  std::vector<TensorUpdate> updates;
  for (const std::uint32_t key : keys_) {
    const Tensor& tensor = layout_.tensors()[key];
    TensorUpdate& update = updates.emplace_back(*update_);
    update.offset = tensor.offset;
    update.count = tensor.count;
    if (damps) update.columns = columns_[key];
    if (multipliers_ && !multipliers_->residuals.empty())
      update.scale = static_cast<float>(multipliers_->residuals[key]);
  }
  update_.reset();
  return worker_.end_update(updates);
}

void UpdateRule::log() {
  if (!multipliers_) return;
  worker_.log("lr_scale", multipliers_->lr_scale);
  multipliers_.reset();
  ShadowOptimizer& shadow = estimator_.shadow();
  if (shadow.agreement()) worker_.log("agreement", *shadow.agreement());
  const Group& group = worker_.session().group();
  if (!is_leader_ || group.rank() != group.aggregator()) return;
  if (const auto warning = shadow.take_warning()) log_.warn("{}", *warning);
}

}  // namespace gossamer
