#include "runtime/config/options.h"

#include <algorithm>

#include "kernels/quantizer.h"

namespace gossamer {
namespace {

template <class E, std::size_t N>
std::string_view enum_name(E value, const std::string_view (&choices)[N]) {
  const auto index = static_cast<std::size_t>(value);
  return index < N ? choices[index] : "unknown";
}

}  // namespace

std::uint64_t SynchronizationOptions::exchanges_in(std::uint64_t steps) const {
  const std::uint64_t first = std::min(steps, std::max(exact_steps, local_sgd_start_step));
  const std::uint64_t rest = (steps - first) % cycle(), alone = cycle() - mixing_steps;
  return first - std::min(steps, exact_steps) + (steps - first) / cycle() * mixing_steps +
         (rest > alone ? rest - alone : 0);
}

std::uint64_t SynchronizationOptions::step_of(std::uint64_t exchange) const {
  if (exchange == 0) return 0;
  const std::uint64_t step = exact_steps + exchange, first = std::max(exact_steps, local_sgd_start_step);
  if (step <= first) return step;
  return step + ((step - first - 1) / mixing_steps + 1) * (cycle() - mixing_steps);
}

std::string_view name(Synchronization mode) { return enum_name(mode, {"sync", "stale", "async"}); }
std::string_view name(Overlap overlap) {
  return enum_name(overlap, {"none", "delayed", "layerwise", "backward"});
}
std::string_view name(MembershipMode mode) { return enum_name(mode, {"fixed", "elastic"}); }
std::string_view name(MixingOrder order) {
  return enum_name(order, {"adapt-then-combine", "combine-then-adapt"});
}
std::string_view name(CodecId codec) { return codec_name(codec); }
std::string_view name(Norm norm) { return enum_name(norm, {"max", "two"}); }
std::string_view name(Scope scope) { return enum_name(scope, {"tensor", "model"}); }

}  // namespace gossamer
