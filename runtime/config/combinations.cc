#include "runtime/config/combinations.h"

#include <fmt/format.h>
#include <utility>

#include "runtime/config/check_run.h"

namespace gossamer {

std::vector<Choice> choices() {
  // A directed graph with unequal in- and out-degrees. Its weights are column stochastic but not row
  // stochastic.
  constexpr std::string_view kUneven =
      "[[0, 1], [1, 2], [2, 3], [3, 4], [4, 5], [5, 6], [6, 7], [7, 0], [0, 4]]";
  std::vector<Choice> all = {
      {"synchronization", "sync", {{"synchronization.mode", "sync"}}},
      {"synchronization", "stale", {{"synchronization.mode", "stale"}, {"synchronization.stale", "2"}}},
      {"synchronization", "async", {{"synchronization.mode", "async"}}},
      {"backup workers", "one", {{"synchronization.backup_workers", "1"}}},
      {"local steps", "several", {{"synchronization.local_steps", "4"}}},
      {"outer optimizer", "momentum", {{"outer.lr", "0.7"}, {"outer.momentum", "0.5"}}},
      {"exact average", "every 4 rounds", {{"synchronization.average_every", "4"}}},
      {"overlap", "none", {{"overlap", "none"}}},
      {"overlap", "delayed", {{"overlap", "delayed"}}},
      {"overlap", "layerwise", {{"overlap", "layerwise"}}},
      {"overlap", "priority", {{"overlap", "layerwise"}, {"priority_scheduling", "true"}}},
      {"membership", "fixed", {{"membership.mode", "fixed"}}},
      {"membership", "elastic", {{"membership.mode", "elastic"}}},
  };
  for (std::uint16_t number = 1; name(CodecId{number}) != "unknown"; ++number)
    all.push_back({"codec", name(CodecId{number}), {{"compression.codec", name(CodecId{number})}}});
  const std::vector<Choice> graphs = {
      {"topology", "ring", {{"topology.family", "ring"}}},
      {"topology", "complete", {{"topology.family", "complete"}}},
      {"topology", "star", {{"topology.family", "star"}}},
      {"topology", "tree", {{"topology.family", "binary-tree"}}},
      {"topology", "directed", {{"topology.family", "static-exponential"}}},
      {"topology", "uneven", {{"topology.edges", kUneven}, {"topology.directed", "true"}}},
      {"topology", "schedule", {{"topology.family", "one-peer-hypercube"}}},
      {"topology", "directed schedule", {{"topology.family", "one-peer-exponential"}}},
  };
  all.insert(all.end(), graphs.begin(), graphs.end());
  return all;
}

std::string written(const Choice& choice) {
  std::string text;
  for (const Choice::Setting& setting : choice.settings)
    text += fmt::format("{}{}: {}", text.empty() ? "" : ", ", setting.key, setting.value);
  return text;
}

Result<RunConfig> run_of(const Algorithm& algorithm, std::span<const Choice> selected) {
  Overrides overrides{.sets = {}, .peers = kCombinedPeers, .environment = Environment{}};
  for (const Choice& choice : selected)
    for (const Choice::Setting& setting : choice.settings)
      overrides.sets.emplace_back(setting.key, setting.value);
  return parse_run_config(fmt::format("algorithm: {}\ntrainer: {{task: quadratic}}\n", algorithm.name),
                          std::string(algorithm.name), overrides);
}

Result<> combine(const Algorithm& algorithm, std::span<const Choice> selected) {
  GOSSAMER_TRY_ASSIGN(const RunConfig run, run_of(algorithm, selected));
  if (const auto conflict = find_conflict(run)) return fail(conflict->code, conflict->reason);
  return {};
}

}  // namespace gossamer
