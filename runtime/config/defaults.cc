#include "runtime/config/defaults.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>

#include "gossip/algorithms.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/requirements.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"

namespace gossamer {
namespace {

// How many times a round mixes with the neighbours. This depends on the graph and the other options, but
// never on timing.
struct Hops {
  std::uint32_t total = 1;
  std::uint32_t blocking = 1;  // the others overlap with the next step
};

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
  if ((*topology)->properties().reaches_all)
    return {.total = static_cast<std::uint32_t>((*topology)->period()), .blocking = 0};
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

Hops default_hops(const ExchangeOptions& options) {
  Hops hops = defaults_for(options).hops;
  if (options.algorithm == kDefaultAlgorithm) hops = one_bit_hops(options.topology);
  if (!supports_hops(options)) hops.total = 1;
  const SynchronizationOptions& schedule = options.synchronization;
  if (schedule.mode != Synchronization::sync || schedule.local_steps > 1 || !supports_blocking_hops(options))
    hops.blocking = hops.total;
  return hops;
}

// Return why `algorithm: auto` cannot use one-bit gossip with these settings or on this graph, or an empty
// string if it can.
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

std::string reason_against_one_bit(const Settings& settings) {
  ExchangeOptions options = settings.options;
  if (!settings.given.codec) options.compression = find_algorithm(kDefaultAlgorithm)->tuned->compression;
  const std::string reason = settings_against_one_bit(options);
  if (!reason.empty() || !settings.given.graph) return reason;
  return graph_against_one_bit(options.topology);
}

// For the presets whose hops depend on the number of peers.
void choose_hops_and_overlap(const GivenKeys& given, ExchangeOptions& options) {
  const Hops hops = default_hops(options);
  AlgorithmSettings& mixing = options.mixing.options;
  if (!given.hops) mixing.erase("hops");
  const double total =
      std::get<double>(mixing.emplace("hops", static_cast<double>(hops.total)).first->second);
  if (given.overlap) return;
  if (given.blocking_hops || given.lookahead) {  // only a delayed round has these keys
    options.overlap = Overlap::delayed;
    if (given.blocking_hops || options.mixing.lookahead) return;
  }
  if (hops.blocking >= std::min<double>(hops.total, total)) return;
  options.overlap = Overlap::delayed;
  options.mixing.blocking_hops = hops.blocking;
}

// With more peers, halving and doubling sends fewer bytes than the tree of an overlapped all-reduce.
bool prefers_backward_overlap(const ExchangeOptions& options) {
  const std::size_t peers = options.topology.peers;
  return supports_backward_overlap(options) && peers > 1 && peers <= kMaxRingPeers;
}

// Whether the options are those of a tuned preset whose rounds could be blocking as well as delayed.
bool has_choice_of_hops(const ExchangeOptions& options) {
  const SynchronizationOptions& schedule = options.synchronization;
  return options.tuned && find_algorithm(options.algorithm)->tuned->adapts_to_peers &&
         supports_hops(options) && supports_blocking_hops(options) && schedule.local_steps == 1 &&
         schedule.fragments == 1 && options.replayed_fragments.empty();
}

bool has_open_overlap(const GivenKeys& given, const ExchangeOptions& options) {
  return has_choice_of_hops(options) && options.overlap == Overlap::delayed && !given.overlap &&
         !given.blocking_hops && !given.lookahead;
}

// The fragments of other algorithms that wait are planned for the hops with which they start.
bool has_open_hops(const GivenKeys& given, const ExchangeOptions& options) {
  const bool waits = options.overlap == Overlap::none && options.algorithm == kDefaultAlgorithm;
  return has_choice_of_hops(options) && !given.hops && (options.open.overlap || waits) &&
         options.topology.schedule == preset_graph(*find_algorithm(options.algorithm), options).schedule;
}

OpenChoices open_choices_of(const GivenKeys& given, const ExchangeOptions& options) {
  // Only an exact start times the computation.
  const bool has_basis = options.synchronization.exact_steps > 0 || !options.replayed_fragments.empty();
  return {.measures_links = true,
          .exact_steps = !given.exact_steps,
          .exact_dtype = !given.exact_steps && !given.exact_dtype,
          .fragments = !given.fragments && supports_gossip_fragments(options) && has_basis,
          .peer_order = options.algorithm == kDefaultAlgorithm && !given.graph && !options.outer.active(),
          .overlap = has_open_overlap(given, options)};
}

}  // namespace

ExchangeOptions resolve(const Settings& settings) {
  const GivenKeys& given = settings.given;
  ExchangeOptions options = settings.options;
  options.fallback_reason.clear();
  if (!given.algorithm) {
    options.fallback_reason = reason_against_one_bit(settings);
    options.algorithm = options.fallback_reason.empty() ? kDefaultAlgorithm : kFallbackAlgorithm;
  }
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  if (!given.preset) options.tuned = !given.algorithm;
  if (!algorithm.tuned) options.tuned = false;
  if (options.topology.peers == 0) {
    options.topology = preset_graph(algorithm, options);
    return options;
  }

  const bool has_neighbours = options.topology.peers > 1;
  if (!given.exact_steps && !has_neighbours) options.synchronization.exact_steps = 0;
  if (!given.overlap) options.overlap = Overlap::none;
  if (!given.blocking_hops) options.mixing.blocking_hops = 0;
  if (!given.lookahead) options.mixing.lookahead = false;
  if (options.tuned && algorithm.tuned->adapts_to_peers) choose_hops_and_overlap(given, options);
  if (!given.lookahead) options.mixing.lookahead = options.tuned && supports_lookahead(options);
  if (!given.overlap && settings.is_script && prefers_backward_overlap(options))
    options.overlap = Overlap::backward;

  options.open = {};
  if (options.tuned && has_neighbours) options.open = open_choices_of(given, options);
  options.open.hops = has_neighbours && has_open_hops(given, options);
  return options;
}

ExchangeOptions with_chosen_hops(ExchangeOptions options, bool blocks) {
  const bool sets_overlap = std::exchange(options.open.overlap, false);
  const bool sets_hops = std::exchange(options.open.hops, false);
  if (blocks && sets_overlap) {
    options.overlap = Overlap::none;
    options.mixing.blocking_hops = 0;
    options.mixing.lookahead = false;
    options.open.fragments = false;
  }
  if (!blocks || !sets_hops) return options;
  std::uint32_t hops = std::bit_width(std::max<std::size_t>(options.topology.regular_peers(), 2) - 1);
  if (GraphSpec& graph = options.topology.schedule.front(); graph.family == "matchings") {
    graph.options["reaches_all"] = {1};
    hops = one_bit_hops(options.topology).total;
  }
  options.mixing.options["hops"] = static_cast<double>(hops);
  return options;
}

}  // namespace gossamer
