#include "runtime/config/presets.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <limits>

#include "gossip/algorithms.h"
#include "gossip/requirements.h"
#include "runtime/config/composition.h"
#include "runtime/config/options.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeers = 4;  // enough to demonstrate gossip, and small enough for a laptop

// One-bit gossip takes further hops only while a peer sends at most this many payloads per step.
constexpr std::size_t kMaxOneBitPayloads = 4;

// The hops of D-PSGD. Delayed ones cost no time, but more quality with more peers.
struct DefaultsUpTo {
  std::size_t peers;
  Hops hops;
};
constexpr DefaultsUpTo kDefaultsByPeers[] = {
    {1, {.total = 1, .blocking = 1}},
    {2, {.total = 1, .blocking = 0}},
    {8, {.total = 2, .blocking = 0}},
    {std::numeric_limits<std::size_t>::max(), {.total = 2, .blocking = 1}}};

const DefaultsUpTo& defaults_for(const ExchangeOptions& options) {
  // A single peer with spare ranks exchanges only once it has a partner.
  const TopologySpec& graph = options.topology;
  const std::size_t peers = std::max(graph.regular_peers(), std::min<std::size_t>(graph.peers, 2));
  return *std::ranges::lower_bound(kDefaultsByPeers, peers, {}, &DefaultsUpTo::peers);
}

// As many hops as an exact average would need, unless they exceed the limit on payloads.
Hops one_bit_hops(const TopologySpec& spec) {
  const auto topology = make_topology(spec);
  if (!topology || spec.peers == 1) return {};
  constexpr Round kSampledRounds = 8;
  const bool is_regular = (*topology)->properties().degree.has_value();
  const std::size_t sampled_peers = is_regular ? 1 : spec.peers;
  std::size_t degree = 1;
  for (Round round = 0; round < kSampledRounds && degree < kMaxOneBitPayloads; ++round) {
    if (round > 0 && round == (*topology)->period()) break;
    for (PeerId peer = 0; peer < sampled_peers && degree < kMaxOneBitPayloads; ++peer)
      degree = std::max(degree, (*topology)->at(round, peer).out.size());
  }
  const std::size_t total =
      std::clamp<std::size_t>(kMaxOneBitPayloads / degree, 1, std::bit_width(spec.peers - 1));
  return {.total = static_cast<std::uint32_t>(total), .blocking = 0};
}

std::string_view simplest_family(Shape shape) {
  if (shape == Shape::tree) return "binary-tree";
  if (shape == Shape::star) return "star";
  return "ring";
}

}  // namespace

std::string explain_fallback(ExchangeOptions options) {
  const Preset& fallback = *find_algorithm(kFallbackAlgorithm)->tuned;
  if (options.algorithm != kFallbackAlgorithm || options.compression.codec != fallback.compression.codec)
    return {};
  options.compression = find_algorithm(kDefaultAlgorithm)->tuned->compression;
  std::string reason = settings_against_one_bit(options);
  if (reason.empty()) reason = graph_against_one_bit(options.topology);
  return reason.empty() ? "" : "one-bit gossip does not apply, because " + reason;
}

void apply_preset(const Algorithm& algorithm, ExchangeOptions& options) {
  const Preset& preset = options.tuned ? *algorithm.tuned : algorithm.preset;
  std::string_view family = preset.family;
  if (family.empty()) family = simplest_family(algorithm.shape);
  options.topology = family_spec(std::string(family), kPeers);
  options.topology.weights = preset.weights;
  if (algorithm.asynchronous) options.synchronization.mode = Synchronization::async;
  options.synchronization.local_steps = preset.local_steps;
  options.synchronization.exact_steps = preset.exact_steps;
  options.compression = preset.compression;
  options.outer = preset.outer;
}

std::string settings_against_one_bit(const ExchangeOptions& options) {
  const CodecId codec = options.compression.codec;
  if (!is_lossy(codec) || codec == CodecId::dither8)
    return fmt::format("the codec {} sends whole models", name(codec));
  if (options.synchronization.mode != Synchronization::sync || options.synchronization.backup_workers > 0)
    return "both ends of an edge must complete every exchange before the next";
  if (options.outer.active()) return "an outer optimizer would accumulate the errors of the signs";
  return {};
}

std::string graph_against_one_bit(const TopologySpec& spec) {
  const auto topology = make_topology(spec);
  if (!topology) return {};  // the caller's checks report the error
  const Topology& graph = **topology;
  if (graph.period() == 0) return "the graph does not have a fixed set of edges";
  if (graph.properties().symmetric == true) return {};  // a dense graph would take long to check
  for (PeerId peer = 0; peer < graph.peer_count(); ++peer) {
    for (Round round = 0; round < graph.period(); ++round)
      if (!satisfies(graph.at(round, peer), Weights::symmetric))
        return "the graph is directed, or its weights are not symmetric";
  }
  return {};
}

Hops default_hops(const ExchangeOptions& options) {
  Hops hops = defaults_for(options).hops;
  if (options.algorithm == kDefaultAlgorithm) hops = one_bit_hops(options.topology);
  if (!supports_hops(options)) hops.total = 1;
  const SynchronizationOptions& schedule = options.synchronization;
  if (schedule.mode != Synchronization::sync || schedule.local_steps > 1 || !supports_blocking_hops(options))
    hops.blocking = hops.total;
  return hops;
}

std::optional<std::string> unused_gossip_warning(const ExchangeOptions& options, std::uint64_t steps,
                                                 Round rounds, bool had_neighbours,
                                                 std::uint64_t first_step) {
  if (steps <= first_step || options.topology.peers == 1) return std::nullopt;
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
    ExchangeOptions preset;
    preset.tuned = true;
    apply_preset(algorithm, preset);
    if (options.topology.schedule == preset.topology.schedule) chose_graph = false;
    if (options.compression.codec == preset.compression.codec) chose_codec = false;
  }
  if (cause.empty()) return std::nullopt;
  if (chose_graph && chose_codec) return "the codec and the topology had no effect, because " + cause;
  if (chose_graph) return "the topology had no effect, because " + cause;
  if (chose_codec) return "the codec had no effect, because " + cause;
  return std::nullopt;
}

std::optional<std::string> describe_default(const ExchangeOptions& options) {
  const bool has_outer_optimizer = find_algorithm(options.algorithm)->own_outer_optimizer;
  if (options.topology.peers == 1 || !(options.tuned || has_outer_optimizer)) return std::nullopt;
  const auto topology = make_topology(options.topology);
  if (!topology) return std::nullopt;
  const TrafficPlan flow = traffic(options, **topology);
  if (has_outer_optimizer) {
    return fmt::format(
        "using {} over {} on {} peers (synchronization.local_steps: {}, compression: {}, outer.lr: {:g}, "
        "outer.momentum: {:g}, overlap: {})",
        options.algorithm, flow.pattern == TrafficPlan::Pattern::graph ? "gossip" : "all-reduce",
        options.topology.regular_peers(), options.synchronization.local_steps,
        name(options.compression.codec), options.outer.lr, options.outer.momentum, name(options.overlap));
  }
  std::string hops;
  if (find_algorithm(options.algorithm)->find_option("hops"))
    hops = fmt::format(", mixing.hops: {}", flow.hops);
  std::string blocking_hops;
  if (options.mixing.blocking_hops > 0)
    blocking_hops = fmt::format(", mixing.blocking_hops: {}", options.mixing.blocking_hops);
  std::string exact_steps = std::to_string(options.synchronization.exact_steps);
  if (options.open.exact_steps) exact_steps += " unless the link is slow";
  std::string fallback = explain_fallback(options);
  if (!fallback.empty()) fallback = "; " + fallback;
  return fmt::format(
      "using {} on {} peers (exact_steps: {}, topology: {}, compression: {}{}, overlap: {}{}){}",
      options.algorithm, options.topology.regular_peers(), exact_steps, (*topology)->name(),
      name(options.compression.codec), hops, name(options.overlap), blocking_hops, fallback);
}

}  // namespace gossamer
