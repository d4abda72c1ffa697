#include "trainer/lr_scale.h"

#include <algorithm>
#include <cmath>

#include "base/check.h"
#include "kernels/vector.h"

namespace gossamer {

void LrScaleEstimator::observe(std::span<const float> before, std::span<const float> after) {
  // Long enough for most of a window's updates to reach all peers within it.
  constexpr std::uint32_t kWindowSteps = 16;
  GOSSAMER_CHECK(before.size() == after.size(), "sample sizes must match");
  if (before.size() != start_.size()) steps_ = 0;
  if (steps_ >= kWindowSteps) end_window(before);
  if (steps_++ == 0) {
    start_.assign(before.begin(), before.end());
    updates_.assign(before.size(), 0);
  }
  for (std::size_t i = 0; i < before.size(); ++i) updates_[i] += after[i] - before[i];
}

void LrScaleEstimator::end_window(std::span<const float> parameters) {
  // The time constant of about 100 steps also acts as a warm-up, which early training needs.
  constexpr double kSmoothing = 0.15;
  const double retained = (dot(updates_, parameters) - dot(updates_, start_)) / squared_norm(updates_);
  // Clamping limits the effect of a window in which the weights were replaced.
  if (std::isfinite(retained))
    retained_ = std::clamp(retained_ + kSmoothing * (std::clamp(retained, -1., 2.) - retained_), 0., 1.);
  ++windows_;
  steps_ = 0;
}

double LrScaleEstimator::scale(double limit) const {
  return retained_ * limit * limit > 1 ? 1 / std::sqrt(retained_) : limit;
}

void LrScaleEstimator::save(Writer& to) const {
  to.put(retained_);
  to.put(windows_);
  to.put(steps_);
  to.put<std::uint64_t>(start_.size());
  to.array<float>(start_);
  to.array<float>(updates_);
}

LrScaleEstimator LrScaleEstimator::load(Reader& from) {
  LrScaleEstimator loaded;
  loaded.retained_ = from.get<double>();
  loaded.windows_ = from.get<std::uint64_t>();
  loaded.steps_ = from.get<std::uint32_t>();
  const auto size = from.get<std::uint64_t>();
  if (size > from.left() || !(loaded.retained_ >= 0 && loaded.retained_ <= 1)) from.fail();
  if (!from.ok()) return {};
  for (std::vector<float>* sample : {&loaded.start_, &loaded.updates_}) {
    sample->resize(size);
    from.array<float>(*sample);
  }
  return loaded;
}

}  // namespace gossamer
