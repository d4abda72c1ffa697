#include "runtime/config/options.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "base/yaml.h"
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
  // Before the cycles of local steps begin, every step after the exact start ends with an exchange.
  const std::uint64_t steps_before_cycles = std::min(steps, std::max(exact_steps, local_sgd_start_step));
  std::uint64_t exchanges = steps_before_cycles - std::min(steps, exact_steps);

  const std::uint64_t steps_in_cycles = steps - steps_before_cycles;
  exchanges += steps_in_cycles / cycle() * mixing_steps;

  // A cycle starts with its steps without an exchange.
  const std::uint64_t steps_in_last_cycle = steps_in_cycles % cycle();
  const std::uint64_t steps_without_exchange = cycle() - mixing_steps;
  if (steps_in_last_cycle > steps_without_exchange) exchanges += steps_in_last_cycle - steps_without_exchange;
  return exchanges;
}

std::uint64_t SynchronizationOptions::step_of(std::uint64_t exchange) const {
  if (exchange == 0) return 0;
  const std::uint64_t step = exact_steps + exchange;  // if every step ended with an exchange
  const std::uint64_t steps_before_cycles = std::max(exact_steps, local_sgd_start_step);
  if (step <= steps_before_cycles) return step;
  const std::uint64_t cycles_begun = (step - steps_before_cycles - 1) / mixing_steps + 1;
  const std::uint64_t steps_without_exchange = cycle() - mixing_steps;
  return step + cycles_begun * steps_without_exchange;
}

std::string to_yaml(const std::vector<ReplayedFragments>& history) {
  std::string entries;
  for (const ReplayedFragments& entry : history) {
    if (!entries.empty()) entries += ", ";
    entries += "[" + std::to_string(entry.round) + ", " + std::to_string(entry.count) + "]";
  }
  return "[" + entries + "]";
}

std::string to_yaml(const BalanceOptions& balance) {
  if (!balance.enabled()) return "off";
  if (balance.automatic) return "auto";
  std::vector<std::string> entries;
  for (const double proportion : balance.proportions) entries.push_back(yaml_number(proportion));
  for (const ReplayedShares& entry : balance.replayed)
    entries.push_back(fmt::format("[{}, [{}]]", entry.step, fmt::join(entry.counts, ", ")));
  return fmt::format("[{}]", fmt::join(entries, ", "));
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
