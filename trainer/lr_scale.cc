#include "trainer/lr_scale.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/check.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Precedes the saved state. Format 1 has no tag, and starts with a retained fraction, which is at most 1.
constexpr double kFormat = 2;

}  // namespace

void LrScaleEstimator::observe_update(std::span<const float> before, std::span<const float> after,
                                      float decay_factor) {
  // Long enough for most of a window's updates to reach all peers within it.
  constexpr std::uint32_t kWindowSteps = 16;
  GOSSAMER_CHECK(before.size() == after.size(), "sample sizes must match");
  if (before.size() != last_.size())
    for (std::vector<float>* sum : {&unmixed_, &updates_, &corrections_}) sum->assign(before.size(), 0);
  if (steps_ >= kWindowSteps) end_window();
  ++steps_;
  for (std::size_t i = 0; i < before.size(); ++i) unmixed_[i] += after[i] - decay_factor * before[i];
  last_.assign(after.begin(), after.end());
}

// Local steps count towards the window in which they are mixed. Earlier, they would look like agreement.
void LrScaleEstimator::observe_mixing(std::span<const float> mixed) {
  if (mixed.size() != last_.size() || std::ranges::equal(mixed, last_)) return;
  for (std::size_t i = 0; i < mixed.size(); ++i) {
    corrections_[i] += mixed[i] - std::exchange(last_[i], mixed[i]);
    updates_[i] += std::exchange(unmixed_[i], 0.f);
  }
}

void LrScaleEstimator::end_window() {
  // A slower estimate lags behind DDP in the first few hundred steps, and a faster one destabilizes training
  // at high learning rates.
  constexpr double kSmoothing = 0.5;
  const double retained = 1 + dot(updates_, corrections_) / squared_norm(updates_);
  // Clamping limits the growth of the multiplier to sqrt(2) per window, even if the weights were replaced.
  if (std::isfinite(retained)) retained_ += kSmoothing * (std::clamp(retained, 0., 1.) - retained_);
  std::ranges::fill(updates_, 0.f);
  std::ranges::fill(corrections_, 0.f);
  ++windows_;
  steps_ = 0;
}

double LrScaleEstimator::scale(double limit) const {
  return retained_ * limit * limit > 1 ? 1 / std::sqrt(retained_) : limit;
}

void LrScaleEstimator::save(Writer& to) const {
  to.put(kFormat);
  to.put(retained_);
  to.put(windows_);
  to.put(steps_);
  to.put<std::uint64_t>(last_.size());
  for (const std::vector<float>* sample : {&last_, &unmixed_, &updates_, &corrections_})
    to.array<float>(*sample);
}

LrScaleEstimator LrScaleEstimator::load(Reader& from) {
  LrScaleEstimator loaded;
  const auto tag = from.get<double>();
  loaded.retained_ = tag == kFormat ? from.get<double>() : tag;
  loaded.windows_ = from.get<std::uint64_t>();
  loaded.steps_ = from.get<std::uint32_t>();
  const auto size = from.get<std::uint64_t>();
  if (size > from.left() || !(loaded.retained_ >= 0 && loaded.retained_ <= 1)) from.fail();
  if (!from.ok()) return {};
  const auto read = [&](std::vector<float>& sample) {
    sample.resize(size);
    from.array<float>(sample);
  };
  read(loaded.last_);
  read(loaded.unmixed_);
  if (tag == kFormat) {
    read(loaded.updates_);
    read(loaded.corrections_);
  } else {
    loaded.last_ = loaded.unmixed_ = {};  // discards the unfinished window
  }
  return loaded;
}

}  // namespace gossamer
