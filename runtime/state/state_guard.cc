#include "runtime/state/state_guard.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

namespace gossamer {

void StateGuard::accept(std::span<const StateMagnitude> state) {
  for (const StateMagnitude& entry : state)
    if (entry.is_buffer && !std::isfinite(entry.value)) scales_[entry.name] = HUGE_VAL;
}

Result<> StateGuard::check(std::span<const StateMagnitude> state, std::uint64_t step) {
  if (max_growth_ == 0) return {};
  for (const auto& [name, magnitude, is_buffer] : state) {
    double& scale = scales_[name];
    if (std::isinf(scale)) continue;
    if (!std::isfinite(magnitude))
      return fail(Errc::diverged,
                  fmt::format("{} became NaN or infinite; lower the learning rate, check this peer's data "
                              "and hardware, or set max_weight_growth to 0 if this is intended",
                              name));
    const int exponent = is_buffer ? 3 : 6;
    const double limit = std::max(scale, 1.0) * std::pow(max_growth_, exponent);
    if (magnitude > limit && scale > 0 && step > calibration_end_)
      return fail(Errc::diverged,
                  fmt::format("{} jumped from at most {:.3g} to {:.3g}; lower the learning rate, check this "
                              "peer's data and hardware, or increase max_weight_growth if this is intended",
                              name, scale, magnitude));
    scale = std::max(scale, magnitude);
  }
  return {};
}

}  // namespace gossamer
