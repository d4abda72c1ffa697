#include "runtime/monitoring/metrics/loss_trend.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <span>

namespace gossamer {
namespace {

// Returns the typical factor between consecutive losses, which is infinite if most are not positive.
// REQUIRES: there are at least two.
double typical_loss_ratio(std::span<const double> losses) {
  std::vector<double> ratios;
  for (std::size_t i = 1; i < losses.size(); ++i) {
    const auto [low, high] = std::minmax(losses[i - 1], losses[i]);
    const double ratio = std::isinf(low) ? 1 : high / low;
    ratios.push_back(low > 0 ? ratio : HUGE_VAL);
  }
  std::ranges::sort(ratios);
  return ratios[ratios.size() / 2];
}

}  // namespace

void LossTrend::add(double loss) {
  if (!std::isnan(loss)) losses_.push_back(loss);
}

std::string LossTrend::divergence_warning(bool is_script) const {
  constexpr std::size_t kIntervalsMin = 8;
  constexpr std::size_t kNoiseIntervals = 16;  // later ones are longer than the first, and thus less noisy
  constexpr double kNoiseExponent = 4;
  if (losses_.size() < kIntervalsMin || losses_.front() <= 0) return "";

  const std::span<const double> losses = losses_;
  const double noise = typical_loss_ratio(losses.first(std::min(losses.size(), kNoiseIntervals)));
  const double tolerated = std::max(is_script ? 10.0 : 2.0, std::pow(noise, kNoiseExponent));
  const std::span<const double> end = losses.last(std::max<std::size_t>(3, losses.size() / 10));
  if (std::ranges::min(end) <= tolerated * losses.front()) return "";

  const std::string rise =
      fmt::format("the loss increased from {:.4g} to {:.4g}", losses.front(), losses.back());
  if (is_script) return rise + "; if it should fall, training diverged, so use a smaller learning rate";
  return "training diverged: " + rise +
         "; use a smaller trainer.optimizer.learning_rate, mixing.step_size or outer.momentum";
}

}  // namespace gossamer
