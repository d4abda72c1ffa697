#include "topologies/explicit_graph.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <unordered_map>

#include "base/check.h"
#include "topologies/graph_rule.h"
#include "topologies/normalize.h"

namespace gossamer {
namespace {

// A static graph that stores the edges of every peer.
class StoredGraph final : public Topology {
 public:
  StoredGraph(std::string name, std::vector<Neighbourhood> peers)
      : name_(std::move(name)), peers_(std::move(peers)) {}
  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return peers_.size(); }
  std::size_t period() const override { return 1; }
  Neighbourhood at(Round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_.size(), "peer rank is out of range for the topology");
    return peers_[self];
  }

 private:
  std::string name_;
  std::vector<Neighbourhood> peers_;
};

std::uint64_t key(const EdgeSpec& e, bool directed) {
  const PeerId a = directed ? e.from : std::min(e.from, e.to), b = directed ? e.to : std::max(e.from, e.to);
  return std::uint64_t{a} << 32 | b;
}

void set_weight(std::vector<Edge>* edges, PeerId peer, double weight) {
  const auto at = std::lower_bound(edges->begin(), edges->end(), peer,
                                   [](const Edge& e, PeerId p) { return e.peer < p; });
  at->weight = weight;
}

// Overrides the weights of `by_rule` with the explicit edge weights. Unspecified self weights make their rows
// sum to 1, or their columns if `rule` says so.
Result<std::unique_ptr<Topology>> make_weighted(std::string name, const GraphSpec& graph, WeightRule rule,
                                                const Topology& by_rule, std::span<const PeerSpec> members) {
  const std::size_t peers = by_rule.peer_count();
  const bool by_rows = rule == WeightRule::row_stochastic, by_columns = rule == WeightRule::column_stochastic;
  std::vector<Neighbourhood> nodes(peers);
  for (PeerId i = 0; i < peers; ++i) nodes[i] = by_rule.at(0, i);
  if (by_rows && graph.directed)
    for (PeerId i = 0; i < peers; ++i)
      for (Edge& e : nodes[i].in) {
        e.weight = 1 / static_cast<double>(1 + nodes[i].in.size());
        set_weight(&nodes[e.peer].out, i, e.weight);
      }
  std::vector<char> self_given(peers, 0);
  for (const auto& e : graph.edges) {
    if (!e.weight) continue;
    if (e.from == e.to) {
      nodes[e.to].self_weight = *e.weight;
      self_given[e.to] = 1;
      continue;
    }
    set_weight(&nodes[e.to].in, e.from, *e.weight);
    set_weight(&nodes[e.from].out, e.to, *e.weight);
    if (graph.directed) continue;
    set_weight(&nodes[e.from].in, e.to, *e.weight);
    set_weight(&nodes[e.to].out, e.from, *e.weight);
  }
  for (PeerId i = 0; i < peers; ++i) {
    if (self_given[i]) continue;
    double sum = 0;
    for (const auto& e : by_columns ? nodes[i].out : nodes[i].in) sum += e.weight;
    if (sum > 1 + kInputTolerance)
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "{}: the {} weights of peer {} sum to {:.6g}, which is more than 1; reduce them, "
              "or remove them (in networkx, the edge attribute `weight`) to use the standard weights{}",
              name, by_columns ? "outgoing" : "incoming", peer_label(members, i), sum,
              graph.directed && !by_columns
                  ? "; if they are the shares that senders give away, set `weights: "
                    "column-stochastic` in a YAML file and use `algorithm: sgp`"
                  : ""));
    nodes[i].self_weight = std::max(0.0, 1 - sum);
  }
  normalize_weights(nodes);

  double worst_row = 0, worst_column = 0;
  PeerId row_peer = 0, column_peer = 0;
  for (PeerId i = 0; i < peers; ++i) {
    double row = nodes[i].self_weight, column = nodes[i].self_weight;
    for (const auto& e : nodes[i].in) row += e.weight;
    for (const auto& e : nodes[i].out) column += e.weight;
    if (std::abs(row - 1) > worst_row) worst_row = std::abs(row - 1), row_peer = i;
    if (std::abs(column - 1) > worst_column) worst_column = std::abs(column - 1), column_peer = i;
  }
  const bool rows = worst_row <= kWeightTolerance, columns = worst_column <= kWeightTolerance;
  if (!(by_rows ? rows : by_columns ? columns : rows || columns))
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: the weights are not stochastic: the {} weights of peer {}, including its self "
                    "weight, differ from a sum of 1 by {:.3g}; correct them, or remove the self weights",
                    name, by_columns ? "outgoing" : "incoming",
                    peer_label(members, by_columns ? column_peer : row_peer),
                    by_columns ? worst_column : worst_row));
  return std::make_unique<StoredGraph>(std::move(name), std::move(nodes));
}

}  // namespace

std::string describe(const EdgeSpec& edge, std::span<const PeerSpec> members) {
  const std::string ends = peer_label(members, edge.from) + ", " + peer_label(members, edge.to);
  return edge.weight ? fmt::format("[{}, {}]", ends, *edge.weight) : fmt::format("[{}]", ends);
}

std::optional<EdgeError> check_edges(const GraphSpec& graph, std::size_t peers, WeightRule weights,
                                     std::span<const PeerSpec> members) {
  std::unordered_map<std::uint64_t, std::size_t> seen;
  seen.reserve(graph.edges.size() * 2);
  for (std::size_t i = 0; i < graph.edges.size(); ++i) {
    const auto& e = graph.edges[i];
    for (const PeerId end : {e.from, e.to})
      if (end >= peers)
        return EdgeError{
            i, fmt::format(
                   "edge {} refers to peer {}, but valid ranks are 0 to {}; use as many peers as the graph "
                   "has nodes, or fix the edge",
                   describe(e, members), end, peers - 1)};
    if (e.from == e.to && !e.weight)
      return EdgeError{
          i,
          fmt::format("edge {} connects a peer to itself; remove it, or add a weight to set the self weight",
                      describe(e, members))};
    if (const auto [at, inserted] = seen.emplace(key(e, graph.directed), i); !inserted) {
      const EdgeSpec& first = graph.edges[at->second];
      std::string message = fmt::format("edge {} duplicates edge {} of the list, {}; remove one of them",
                                        describe(e, members), at->second + 1, describe(first, members));
      if (first.from != e.from)
        message += ", because an edge connects both ways unless the graph has `directed: true`";
      return EdgeError{i, std::move(message)};
    }
    if (e.weight && !(std::isfinite(*e.weight) && (*e.weight > 0 || (*e.weight == 0 && e.from == e.to))))
      return EdgeError{
          i, fmt::format(
                 "the weight of edge {} must be positive and finite; use a mixing weight between 0 and 1",
                 describe(e, members))};
    if (!e.weight && weights == WeightRule::given)
      return EdgeError{
          i,
          fmt::format("edge {} has no weight, which weights: explicit requires; write [{}, {}, weight], or "
                      "remove `weights`",
                      describe(e, members), peer_label(members, e.from), peer_label(members, e.to))};
    if (e.weight && weights != WeightRule::given && weights != WeightRule::standard &&
        weights != WeightRule::metropolis && !only_completes_weights(weights))
      return EdgeError{
          i, fmt::format("edge {} has a weight, which weights: {} does not allow; remove it, or remove "
                         "`weights`",
                         describe(e, members), name(weights))};
  }
  return std::nullopt;
}

Result<std::unique_ptr<Topology>> make_explicit(std::string name, const GraphSpec& graph, std::size_t peers,
                                                WeightRule weights, std::span<const PeerSpec> members) {
  GOSSAMER_TRY(check_stored_size(name, peers));
  if (const auto problem = check_edges(graph, peers, weights, members))
    return fail(Errc::invalid_argument, problem->message);
  std::vector<std::pair<PeerId, PeerId>> pairs;
  pairs.reserve(graph.edges.size());
  bool has_weights = false;
  for (const auto& e : graph.edges) {
    if (e.from != e.to) pairs.emplace_back(e.from, e.to);
    has_weights |= e.weight.has_value();
  }
  auto rule = std::make_unique<AdjacencyRule>(peers, pairs, graph.directed);
  const WeightRule underlying = weights == WeightRule::given ? WeightRule::standard : weights;
  GOSSAMER_TRY_ASSIGN(auto by_rule, apply_weights(name, std::move(rule), underlying));
  if (!has_weights && !(graph.directed && weights == WeightRule::row_stochastic)) return by_rule;
  return make_weighted(std::move(name), graph, weights, *by_rule, members);
}

}  // namespace gossamer
