#include "runtime/config/presets.h"

#include <fmt/format.h>

#include <algorithm>

#include "gossip/algorithms.h"
#include "runtime/config/options.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeers = 4;  // enough to demonstrate gossip, and small enough for a laptop

std::string_view simplest_family(Shape shape) {
  if (shape == Shape::tree) return "binary-tree";
  if (shape == Shape::star) return "star";
  return "ring";
}

std::string_view tuned_family(const Algorithm& algorithm, const ExchangeOptions& options) {
  // Backup workers need several neighbours per round, which the graphs of the tuned presets do not have.
  if (options.synchronization.backup_workers > 0) return "ring";
  // If the members change, most matchings keep their edges, and so the state of those. On a directed graph,
  // mixing would pause until all new edges have theirs.
  const bool has_state_per_edge = algorithm.graph_state_vectors != nullptr;
  if (has_state_per_edge && options.membership.mode == MembershipMode::elastic) return "matchings";
  return algorithm.tuned->family;
}

}  // namespace

TopologySpec preset_graph(const Algorithm& algorithm, const ExchangeOptions& options) {
  const Preset& preset = options.tuned ? *algorithm.tuned : algorithm.preset;
  std::string_view family = options.tuned ? tuned_family(algorithm, options) : preset.family;
  if (family.empty()) family = simplest_family(algorithm.shape);
  TopologySpec graph = family_spec(std::string(family), kPeers);
  graph.weights = preset.weights;
  return graph;
}

void apply_preset(const Algorithm& algorithm, ExchangeOptions& options) {
  const Preset& preset = options.tuned ? *algorithm.tuned : algorithm.preset;
  options.topology = preset_graph(algorithm, options);
  if (algorithm.asynchronous) options.synchronization.mode = Synchronization::async;
  options.synchronization.local_steps = preset.local_steps;
  options.synchronization.exact_steps = preset.exact_steps;
  options.compression = preset.compression;
  options.outer = preset.outer;
}

std::optional<std::string> unused_gossip_warning(const ExchangeOptions& options, std::uint64_t steps,
                                                 Round rounds, bool had_neighbours,
                                                 std::uint64_t first_step) {
  if (steps <= first_step || options.topology.peers == 1) return std::nullopt;
  if (options.algorithm == kCustomAlgorithm) return std::nullopt;  // the script decides what has an effect
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  const std::uint64_t exact_steps = options.synchronization.exact_steps;
  bool chose_graph = algorithm.uses_graph;
  bool chose_codec = options.compression.codec != CodecId::none;
  const bool is_empty =
      chose_graph && std::ranges::all_of(options.topology.schedule, [](const GraphSpec& each) {
        return each.family == "empty" || (each.family.empty() && each.edges.empty());
      });
  const bool may_have_gossiped = rounds > 0 || algorithm.asynchronous || first_step > exact_steps;
  std::string cause;
  if (is_empty && !had_neighbours) {
    chose_graph = false;
    cause = "the graph has no edges and exchange() does not compress; remove it";
  } else if (steps <= exact_steps && !(options.open.exact_steps && rounds > 0)) {  // a plan may shorten it
    cause = fmt::format(
        "all {} steps were part of the exact start; train for more than {} steps, or set "
        "exact_steps=0",
        steps, exact_steps);
  } else if (!may_have_gossiped) {
    cause = fmt::format(
        "the run ended after {} steps, before its first exchange; train for longer, or lower "
        "synchronization.local_steps",
        steps);
  }
  if (options.tuned) {  // a warning about the preset's own graph or codec would not help the user
    if (options.topology.schedule == preset_graph(algorithm, options).schedule) chose_graph = false;
    if (options.compression.codec == algorithm.tuned->compression.codec) chose_codec = false;
  }
  if (cause.empty()) return std::nullopt;
  if (chose_graph && chose_codec) return "the codec and the topology had no effect, because " + cause;
  if (chose_graph) return "the topology had no effect, because " + cause;
  if (chose_codec) return "the codec had no effect, because " + cause;
  return std::nullopt;
}

}  // namespace gossamer
