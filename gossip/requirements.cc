#include "gossip/requirements.h"

#include <fmt/format.h>
#include <algorithm>
#include <bit>
#include <cmath>
#include <string>
#include <vector>

#include "gossip/algorithms.h"
#include "kernels/quantizer.h"

namespace gossamer {
namespace {

// Returns the length of one period, but at most 64 rounds. An aperiodic graph has the period 0.
std::size_t rounds_to_check(const Topology& topology) {
  constexpr std::size_t kMaxRounds = 64;
  if (topology.period() == 0) return kMaxRounds;
  return std::min<std::size_t>(topology.period(), kMaxRounds);
}

std::optional<Conflict> codec_conflict(const Algorithm& algorithm, const Compressor& compressor) {
  const auto use_codec = [](CodecId codec) { return set_key("compression.codec", codec_name(codec)); };
  const CodecId codec = compressor.codec();
  const bool listed = std::ranges::find(algorithm.codecs, codec) != algorithm.codecs.end();
  if (!algorithm.lossy_codecs && is_lossy(codec) && !listed) {
    Conflict conflict{
        fmt::format("{} has no error compensation for the lossy codec {}, so training would drift or stall",
                    algorithm.name, compressor.name())};
    for (const CodecId other : algorithm.codecs) conflict.remedies.push_back(use_codec(other));
    conflict.remedies.push_back(use_codec(CodecId::bf16));
    conflict.remedies.push_back(use_codec(CodecId::none));
    conflict.remedies.push_back(set_key("algorithm", "choco-sgd"));
    return conflict;
  }
  if (algorithm.fp32_only && codec != CodecId::none)
    return Conflict{
        fmt::format("{} sends fp32 sums and does not support codec {}", algorithm.name, compressor.name()),
        {use_codec(CodecId::none)}};
  return std::nullopt;
}

std::optional<Conflict> weights_conflict(const Algorithm& algorithm, const MixerSetup& setup) {
  if (algorithm.weights == Weights::any) return std::nullopt;
  const Topology& topology = *setup.topology;
  for (Round round = 0; round < rounds_to_check(topology); ++round) {
    if (satisfies(topology.at(round, setup.self), algorithm.weights)) continue;
    return Conflict{fmt::format("{} requires {} weights, which peer {} does not have in round {} of {}",
                                algorithm.name, describe(algorithm.weights), setup.self, round,
                                topology.name())};
  }
  return std::nullopt;
}

// Whether the graph is static, undirected and connected, with n - 1 edges.
bool is_tree(const Topology& topology) {
  const std::size_t n = topology.peer_count();
  if (topology.period() != 1) return false;
  std::vector<char> seen(n);
  std::vector<PeerId> next = {0};
  seen[0] = 1;
  std::size_t reached = 1;
  std::size_t directions = 0;
  while (!next.empty()) {
    const Neighbourhood edges = topology.at(0, next.back());
    next.pop_back();
    if (!std::equal(edges.in.begin(), edges.in.end(), edges.out.begin(), edges.out.end(),
                    [](const Edge& a, const Edge& b) { return a.peer == b.peer; }))
      return false;
    directions += edges.out.size();
    if (directions > 2 * (n - 1)) return false;
    for (const Edge& edge : edges.out)
      if (!seen[edge.peer]) {
        seen[edge.peer] = 1;
        ++reached;
        next.push_back(edge.peer);
      }
  }
  return reached == n && directions == 2 * (n - 1);
}

// A tree in which one peer is a neighbour of all others.
bool is_star(const Topology& topology) {
  if (!is_tree(topology)) return false;
  const std::size_t n = topology.peer_count();
  for (PeerId peer = 0; peer < n; ++peer)
    if (topology.at(0, peer).out.size() == n - 1) return true;
  return false;
}

std::optional<Conflict> shape_conflict(const Algorithm& algorithm, const MixerSetup& setup) {
  const auto use_family = [](std::string_view family) { return set_key("topology.family", family); };
  const Topology& topology = *setup.topology;
  const bool checks_whole_graph = setup.self == 0;
  switch (algorithm.shape) {
    case Shape::any: return std::nullopt;
    case Shape::fixed:
      if (topology.period() == 1) return std::nullopt;
      return Conflict{
          fmt::format("{} must use a static graph, but {} is time-varying", algorithm.name, topology.name()),
          {use_family("ring"), set_key("algorithm", "d-psgd")}};
    case Shape::tree:
      if (!checks_whole_graph || is_tree(topology)) return std::nullopt;
      return Conflict{
          fmt::format("{} requires a tree, but the topology is {}", algorithm.name, topology.name()),
          {use_family("binary-tree"), use_family("path"), use_family("star")}};
    case Shape::star:
      if (setup.peers < 2)
        return Conflict{.reason = fmt::format("{} requires a star with at least 2 peers", algorithm.name),
                        .advice = "start more peers"};
      if (!checks_whole_graph || is_star(topology)) return std::nullopt;
      return Conflict{
          fmt::format("{} requires a star, but the topology is {}", algorithm.name, topology.name()),
          {use_family("star")}};
    case Shape::power_of_two:
      if (std::has_single_bit(setup.peers)) return std::nullopt;
      return Conflict{fmt::format("{} requires the number of peers to be a power of two, got {}",
                                  algorithm.name, setup.peers),
                      {set_key("algorithm", "all-reduce")}};
  }
  return std::nullopt;
}

// Backup workers make a difference only if some peer has several neighbours in a round.
std::optional<Conflict> backup_workers_conflict(const Algorithm& algorithm, const MixerSetup& setup) {
  constexpr std::string_view kKey = "synchronization.backup_workers";
  if (setup.backup_workers == 0) return std::nullopt;
  if (algorithm.asynchronous)
    return Conflict{fmt::format("{} has no effect with the asynchronous algorithm {}", kKey, algorithm.name),
                    {remove_key(kKey)}};
  if (!algorithm.drops_late)
    return Conflict{
        fmt::format("{} is not supported by {}, which cannot tolerate dropped payloads", kKey,
                    algorithm.name),
        {remove_key(kKey), set_key("algorithm", "d-psgd"), set_key("algorithm", "parameter-server")}};
  if (setup.self > 0) return std::nullopt;  // only rank 0 checks the whole graph

  const Topology& topology = *setup.topology;
  std::size_t largest = 0;
  for (Round round = 0; round < rounds_to_check(topology); ++round) {
    for (PeerId peer = 0; peer < setup.peers; ++peer) {
      largest = std::max(largest, topology.at(round, peer).in.size());
      if (largest > setup.backup_workers) return std::nullopt;
    }
  }
  const std::size_t limit = largest > 0 ? largest - 1 : 0;
  return Conflict{fmt::format("{}: {} is too large for {}: no peer has more than {} neighbour{} in a "
                              "round, and at least one payload must arrive",
                              kKey, setup.backup_workers, topology.name(), largest, largest == 1 ? "" : "s"),
                  {set_key(kKey, std::to_string(limit)), set_key("topology.family", "torus")}};
}

}  // namespace

std::string_view describe(Weights weights) {
  constexpr std::string_view kNames[] = {"any", "column-stochastic", "row-stochastic", "doubly stochastic",
                                         "symmetric"};
  return kNames[static_cast<std::size_t>(weights)];
}

bool satisfies(const Neighbourhood& edges, Weights weights) {
  const auto sums_to_one = [&](const std::vector<Edge>& list) {
    double sum = edges.self_weight;
    for (const Edge& edge : list) sum += edge.weight;
    return std::abs(sum - 1) <= kWeightTolerance;
  };
  const auto same = [](const Edge& a, const Edge& b) {
    return a.peer == b.peer && std::abs(a.weight - b.weight) <= kWeightTolerance;
  };
  switch (weights) {
    case Weights::any: return true;
    case Weights::columns: return sums_to_one(edges.out);
    case Weights::rows: return sums_to_one(edges.in);
    case Weights::doubly: return sums_to_one(edges.in) && sums_to_one(edges.out);
    case Weights::symmetric:
      return sums_to_one(edges.in) && sums_to_one(edges.out) && std::ranges::equal(edges.in, edges.out, same);
  }
  return false;
}

std::optional<Conflict> unmet_requirement(const Algorithm& algorithm, const MixerSetup& setup) {
  if (setup.topology->peer_count() != setup.peers)
    return Conflict{fmt::format("the topology has {} peers, but the run has {}", setup.topology->peer_count(),
                                setup.peers)};
  if (setup.max_open_rounds > 1 && !algorithm.rounds_overlap) {
    const std::string_view own_mode = algorithm.asynchronous ? "async" : "sync";
    return Conflict{
        fmt::format("{} does not support overlapping rounds (synchronization: stale, staleness {})",
                    algorithm.name, setup.max_open_rounds - 1),
        {set_key("synchronization.mode", own_mode), set_key("algorithm", "d-psgd"),
         set_key("algorithm", "sgp")}};
  }
  if (setup.elastic && !algorithm.elastic)
    return Conflict{fmt::format("{} does not support membership.mode: elastic", algorithm.name),
                    {set_key("membership.mode", "fixed"), set_key("algorithm", "d-psgd"),
                     set_key("algorithm", "choco-sgd")}};
  for (const AlgorithmOption& option : algorithm.options) {
    if (const Result<> valid = option.check(setup.options); !valid) return Conflict{valid.error().message};
  }
  if (auto conflict = backup_workers_conflict(algorithm, setup)) return conflict;
  if (auto conflict = codec_conflict(algorithm, *setup.compressor)) return conflict;
  if (auto conflict = shape_conflict(algorithm, setup)) return conflict;
  if (auto conflict = weights_conflict(algorithm, setup)) return conflict;
  if (algorithm.find_conflict) return algorithm.find_conflict(setup);
  return std::nullopt;
}

}  // namespace gossamer
