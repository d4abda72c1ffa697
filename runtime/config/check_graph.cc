#include "runtime/config/check_graph.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <vector>

#include "gossip/algorithms.h"
#include "gossip/requirements.h"
#include "topologies/analysis/check.h"
#include "topologies/normalize.h"
#include "topologies/repair.h"

namespace gossamer {
namespace {

constexpr std::size_t kMaxGraphWork = 4'000'000;  // peers and edges to visit

// Averaging with weights that are only row stochastic shifts the mean, so the topology has to ask for it.
Weights required_weights(const Algorithm& algorithm, WeightRule rule) {
  if (algorithm.weights == Weights::rows && rule != WeightRule::row_stochastic) return Weights::doubly;
  return algorithm.weights;
}

// Returns the first round and peer for whose edges `matches` is true.
template <class Predicate>
std::optional<std::pair<Round, PeerId>> find_first(const Topology& topology, const Predicate& matches) {
  constexpr std::size_t kAperiodicRounds = 64;
  const std::size_t rounds = topology.period() != 0 ? topology.period() : kAperiodicRounds;
  // An aperiodic family may sample its whole graph for every peer.
  const std::size_t cost = topology.period() != 0 ? 1 : topology.peer_count();
  std::size_t work = 0;
  for (Round round = 0; round < rounds; ++round)
    for (PeerId peer = 0; peer < topology.peer_count(); ++peer) {
      const Neighbourhood edges = topology.at(round, peer);
      if (matches(edges)) return std::pair(round, peer);
      work += cost * (1 + edges.in.size());
      if (work > kMaxGraphWork) return {};
    }
  return {};
}

// Returns a round and a peer whose edges do not meet `required`.
std::optional<std::pair<Round, PeerId>> find_violation(const Topology& topology, Weights required) {
  if (required == Weights::any) return {};
  const TopologyProperties known = topology.properties();
  if (known.doubly_stochastic == true && (required != Weights::symmetric || known.symmetric == true))
    return {};
  return find_first(topology, [required](const Neighbourhood& edges) { return !satisfies(edges, required); });
}

struct MissingPath {
  PeerId from;
  PeerId to;
};

// Returns two peers without a path between them in the union of all rounds. With `within_components`, only
// peers that have a path in the opposite direction count.
std::optional<MissingPath> find_missing_path(const Topology& topology, bool within_components) {
  const std::size_t peers = topology.peer_count();
  const std::size_t period = topology.period();
  // Aperiodic families are connected over time by construction.
  if (topology.properties().connected == true || period == 0 || period > kMaxGraphWork / peers) return {};
  std::vector<bool> forward(peers);
  std::vector<bool> backward(peers);
  const auto search = [&](PeerId root, std::vector<Edge> Neighbourhood::*direction, std::vector<bool>& seen) {
    std::vector<PeerId> found{root};
    seen[root] = true;
    for (std::size_t i = 0; i < found.size(); ++i)
      for (Round round = 0; round < period; ++round) {
        const Neighbourhood edges = topology.at(round, found[i]);
        for (const Edge& edge : edges.*direction)
          if (!seen[edge.peer]) {
            seen[edge.peer] = true;
            found.push_back(edge.peer);
          }
      }
    return found;
  };
  for (PeerId root = 0; root < peers; ++root) {
    if (forward[root]) continue;
    if (root > 0 && !within_components) return MissingPath{0, root};
    const std::vector<PeerId> after = search(root, &Neighbourhood::out, forward);
    const std::vector<PeerId> before = search(root, &Neighbourhood::in, backward);
    for (const PeerId peer : before)
      if (!forward[peer]) return MissingPath{root, peer};
    for (const PeerId peer : after)
      if (!backward[peer]) return MissingPath{peer, root};
  }
  return {};
}

// Under push-sum, the weight of a peer that sends without ever getting anything back decays to 0.
bool drains_weight(const Algorithm& algorithm, const Topology& topology) {
  return algorithm.weights == Weights::columns && find_missing_path(topology, true);
}

const Algorithm& first_algorithm_for(Weights weights) {
  return *std::ranges::find(algorithms(), weights, &Algorithm::weights);
}

// Tries the run's own algorithm, plain averaging and push-sum, and returns for each the first weight rule
// that suits the graph.
std::vector<Remedy> graph_remedies(const ExchangeOptions& run, const Algorithm& current) {
  const Algorithm& averaging = first_algorithm_for(Weights::rows);
  const Algorithm& push_sum = first_algorithm_for(Weights::columns);
  std::vector<const Algorithm*> candidates{&current};
  for (const Algorithm* other : {&averaging, &push_sum})
    if (other != &current) candidates.push_back(other);
  std::vector<Remedy> remedies;
  for (const Algorithm* algorithm : candidates)
    for (const WeightRule rule : {run.topology.weights, WeightRule::standard, WeightRule::row_stochastic,
                                  WeightRule::column_stochastic}) {
      TopologySpec spec = run.topology;
      spec.weights = rule;
      const auto topology = make_topology(spec);
      if (!topology || find_violation(**topology, required_weights(*algorithm, rule)) ||
          drains_weight(*algorithm, **topology))
        continue;
      Remedy remedy;
      if (algorithm != &current) remedy.push_back({"algorithm", std::string(algorithm->name)});
      if (rule != run.topology.weights) remedy.push_back({"topology.weights", std::string(name(rule))});
      if (!spec.allow_disconnected && find_missing_path(**topology, false))
        remedy.push_back({"topology.allow_disconnected", "true"});
      remedies.push_back(std::move(remedy));
      break;
    }
  return remedies;
}

// Only a listed edge can have a negative weight.
bool has_negative_edge(const TopologySpec& spec) {
  for (const GraphSpec& graph : spec.schedule)
    for (const EdgeSpec& edge : graph.edges)
      if (edge.from != edge.to && edge.weight.value_or(0) < 0) return true;
  return false;
}

std::optional<Conflict> negative_edge_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                               const Topology& topology) {
  if (algorithm.weights == Weights::any || !has_negative_edge(run.topology)) return {};
  const auto reason = [&](std::string_view why) {
    return fmt::format("topology {} has negative weights on edges, {}", topology.name(), why);
  };
  if (run.membership.mode == MembershipMode::elastic)
    return Conflict{reason("which cannot be passed on when a peer leaves an elastic run"),
                    {set_key("membership.mode", "fixed")}};
  if (run.synchronization.backup_workers > 0)
    return Conflict{reason("which cannot be rescaled when backup workers drop a model"),
                    {remove_key("synchronization.backup_workers")}};
  if (algorithm.weights == Weights::doubly && find_violation(topology, Weights::symmetric))
    return Conflict{reason(fmt::format("which {} supports only in a symmetric matrix", algorithm.name)),
                    {set_key("algorithm", "d-psgd")}};
  return {};
}

// Push-sum divides by a weight that starts at 1, and is mixed like a model. It stays there if the rows sum to
// 1. Otherwise it stays positive only if no weight is negative and no row is empty.
std::optional<Conflict> push_sum_weight_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                                 const Topology& topology) {
  const auto lists_edges = [](const GraphSpec& graph) { return !graph.edges.empty(); };
  if (algorithm.weights != Weights::columns || std::ranges::none_of(run.topology.schedule, lists_edges) ||
      !find_violation(topology, Weights::doubly))
    return {};
  const auto violation = find_first(topology, [](const Neighbourhood& edges) {
    const auto is_negative = [](const Edge& edge) { return edge.weight < 0; };
    if (edges.self_weight < -kInputTolerance || std::ranges::any_of(edges.in, is_negative)) return true;
    return edges.in.empty() && edges.self_weight <= 0;
  });
  if (!violation) return {};
  return Conflict{
      .reason =
          fmt::format("{} divides each model by its push-sum weight, which may reach 0, because in round "
                      "{} of {} the incoming weights of peer {} are all zero or partly negative",
                      algorithm.name, violation->first, topology.name(),
                      peer_label(run.topology.members, violation->second)),
      .advice = "give that peer a positive self weight and no negative weights, or make the rows sum to 1"};
}

}  // namespace

std::optional<Conflict> mixing_weights_conflict(const ExchangeOptions& run, const Topology& topology) {
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (algorithm == nullptr) return {};
  const Weights required = required_weights(*algorithm, run.topology.weights);
  const auto violation = find_violation(topology, required);
  if (!violation) {
    if (auto conflict = negative_edge_conflict(run, *algorithm, topology)) return conflict;
    return push_sum_weight_conflict(run, *algorithm, topology);
  }
  const auto [round, peer] = *violation;
  const Neighbourhood edges = topology.at(round, peer);
  double incoming = edges.self_weight;
  double outgoing = edges.self_weight;
  for (const Edge& edge : edges.in) incoming += edge.weight;
  for (const Edge& edge : edges.out) outgoing += edge.weight;
  std::string cause = "differ between the two directions of an edge";
  if (!satisfies(edges, Weights::doubly))
    cause = fmt::format("sum to {:.6g} (incoming) and {:.6g} (outgoing)", incoming, outgoing);
  Conflict conflict{
      fmt::format("{} requires {} weights, but in round {} of {} those of peer {} {}", algorithm->name,
                  describe(required), round, topology.name(), peer_label(run.topology.members, peer), cause),
      graph_remedies(run, *algorithm)};
  if (conflict.remedies.empty())
    conflict.advice =
        "remove the self weights, and make every peer's incoming weights sum to at most 1 in each round";
  return conflict;
}

std::optional<Conflict> connectivity_conflict(const ExchangeOptions& run, const Topology& topology) {
  if (topology.properties().degree == 0u) return {};  // the family has no edges by definition
  const Algorithm& algorithm = *find_algorithm(run.algorithm);
  auto missing = find_missing_path(topology, false);
  if (missing && algorithm.two_way_edges) missing = find_missing_path(*without_directions(topology), false);
  if (!missing) return {};
  const auto label = [&](PeerId rank) { return peer_label(run.topology.members, rank); };
  if (drains_weight(algorithm, topology)) {
    const MissingPath back = *find_missing_path(topology, true);
    return Conflict{
        fmt::format("topology {} is not connected: there is no path from peer {} to peer {}, so the "
                    "push-sum weight of peer {} would decay to 0",
                    topology.name(), label(back.from), label(back.to), label(back.to)),
        graph_remedies(run, algorithm), "add such a path"};
  }
  if (run.topology.allow_disconnected) return {};
  return Conflict{
      fmt::format("topology {} is not connected: there is no path from peer {} to peer {}, so they would "
                  "train separate models",
                  topology.name(), label(missing->from), label(missing->to)),
      {set_key("topology.allow_disconnected", "true")},
      "add edges"};
}

// Positive weights on all edges and self-loops rule out oscillation without a spectral analysis.
std::optional<Conflict> consensus_conflict(const Topology& topology) {
  constexpr std::size_t kEdgesMax = 1'000'000;  // per period; larger graphs would delay the start
  const std::size_t peers = topology.peer_count();
  const std::size_t period = topology.period();
  if (peers == 1 || period == 0 || topology.properties().second_modulus.value_or(1) < 1 - 1e-9) return {};
  bool positive = true;
  std::size_t edge_count = 0;
  for (Round round = 0; round < period; ++round)
    for (PeerId self = 0; self < peers; ++self) {
      const Neighbourhood edges = topology.at(round, self);
      edge_count += 1 + edges.in.size();
      if (edge_count > kEdgesMax) return {};
      const auto is_positive = [](const Edge& edge) { return edge.weight > 0; };
      if (edges.self_weight <= 0 || !std::ranges::all_of(edges.in, is_positive)) positive = false;
    }
  if (positive) return {};
  const auto report = check_topology(topology);
  if (!report || !report->connected || report->second_eigenvalue_modulus < 1 - 1e-9) return {};
  return Conflict{.reason = fmt::format(
                      "the models would never reach consensus on topology {}, whose second eigenvalue has "
                      "modulus {:.3g}",
                      topology.name(), report->second_eigenvalue_modulus),
                  .advice = "give each peer a positive self weight, or remove the weights"};
}

}  // namespace gossamer
