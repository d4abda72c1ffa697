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

void set_weight(std::vector<Edge>* edges, PeerId peer, double weight) {
  std::ranges::lower_bound(*edges, peer, {}, &Edge::peer)->weight = weight;
}

// Copies the weights that the graph lists to `nodes`. Returns for each peer whether it got a self weight.
std::vector<char> apply_given_weights(const GraphSpec& graph, std::vector<Neighbourhood>& nodes) {
  std::vector<char> self_given(nodes.size(), 0);
  for (const auto& edge : graph.edges) {
    if (!edge.weight) continue;
    if (edge.from == edge.to) {
      nodes[edge.to].self_weight = *edge.weight;
      self_given[edge.to] = 1;
      continue;
    }
    if (*edge.weight == 0) continue;  // there is no such edge
    set_weight(&nodes[edge.to].in, edge.from, *edge.weight);
    set_weight(&nodes[edge.from].out, edge.to, *edge.weight);
    if (graph.directed) continue;
    set_weight(&nodes[edge.from].in, edge.to, *edge.weight);
    set_weight(&nodes[edge.to].out, edge.from, *edge.weight);
  }
  return self_given;
}

// The peer whose weights are furthest from a sum of 1.
struct WorstSum {
  PeerId peer = 0;
  double error = 0;
};

// `edges` is Neighbourhood::in for the rows of W, and Neighbourhood::out for its columns.
WorstSum find_worst_sum(const std::vector<Neighbourhood>& nodes, std::vector<Edge> Neighbourhood::*edges) {
  WorstSum worst;
  for (PeerId i = 0; i < nodes.size(); ++i) {
    double sum = nodes[i].self_weight;
    for (const Edge& edge : nodes[i].*edges) sum += edge.weight;
    if (std::abs(sum - 1) > worst.error) worst = {i, std::abs(sum - 1)};
  }
  return worst;
}

// Checks the sums that `rule` asks for. If it asks for neither, the rows or the columns must sum to 1.
Result<> check_stochastic(const std::string& name, const std::vector<Neighbourhood>& nodes, WeightRule rule,
                          std::span<const PeerSpec> members) {
  const bool by_columns = rule == WeightRule::column_stochastic;
  const WorstSum row = find_worst_sum(nodes, &Neighbourhood::in);
  const WorstSum column = find_worst_sum(nodes, &Neighbourhood::out);
  if (row.error <= kWeightTolerance && !by_columns) return {};
  if (column.error <= kWeightTolerance && rule != WeightRule::row_stochastic) return {};
  const WorstSum& worst = by_columns ? column : row;
  return fail(
      Errc::invalid_argument,
      fmt::format("{}: the weights are not stochastic: the {} weights of peer {}, including its self "
                  "weight, differ from a sum of 1 by {:.3g}; correct them, remove the self weights, or "
                  "pass a graph without any weights to derive them from a rule",
                  name, by_columns ? "outgoing" : "incoming", peer_label(members, worst.peer), worst.error));
}

// Overrides the weights of `by_rule` with the explicit edge weights. Unspecified self weights make their rows
// sum to 1, or their columns if `rule` says so.
Result<std::unique_ptr<Topology>> make_weighted(std::string name, const GraphSpec& graph, WeightRule rule,
                                                const Topology& by_rule, std::span<const PeerSpec> members) {
  const bool by_columns = rule == WeightRule::column_stochastic;
  std::vector<Neighbourhood> nodes(by_rule.peer_count());
  for (PeerId i = 0; i < nodes.size(); ++i) nodes[i] = by_rule.at(0, i);
  const std::vector<char> self_given = apply_given_weights(graph, nodes);

  for (PeerId i = 0; i < nodes.size(); ++i) {
    if (self_given[i]) continue;
    double sum = 0;
    for (const Edge& edge : by_columns ? nodes[i].out : nodes[i].in) sum += edge.weight;
    if (sum > 1 + kInputTolerance) {
      std::string message = fmt::format(
          "{}: the {} weights of peer {} sum to {:.6g}, which is more than 1; reduce them, "
          "or remove them (in networkx, the edge attribute `weight`) to use the standard weights",
          name, by_columns ? "outgoing" : "incoming", peer_label(members, i), sum);
      if (graph.directed && !by_columns)
        message +=
            "; if they are the shares that senders give away, set `weights: column-stochastic` in a YAML "
            "file and use `algorithm: sgp`";
      return fail(Errc::invalid_argument, message);
    }
    nodes[i].self_weight = std::max(0.0, 1 - sum);
  }
  normalize_weights(nodes, by_columns);
  GOSSAMER_TRY(check_stochastic(name, nodes, rule, members));
  return std::make_unique<StoredGraph>(std::move(name), std::move(nodes));
}

}  // namespace

bool declares_weights(WeightRule rule) {
  return rule == WeightRule::given || rule == WeightRule::row_stochastic ||
         rule == WeightRule::column_stochastic;
}

bool replaces_weights(WeightRule rule) { return rule != WeightRule::standard && !declares_weights(rule); }

std::string describe(const EdgeSpec& edge, std::span<const PeerSpec> members) {
  const std::string ends = peer_label(members, edge.from) + ", " + peer_label(members, edge.to);
  return edge.weight ? fmt::format("[{}, {}]", ends, *edge.weight) : fmt::format("[{}]", ends);
}

std::uint64_t edge_key(const EdgeSpec& edge, bool directed) {
  PeerId first = edge.from;
  PeerId second = edge.to;
  if (!directed && first > second) std::swap(first, second);
  return std::uint64_t{first} << 32 | second;
}

std::optional<EdgeError> check_edges(const GraphSpec& graph, std::size_t peers, WeightRule weights,
                                     std::span<const PeerSpec> members) {
  // Single edges may override this rule, as they may the standard one, if it still applies to another.
  const auto lacks_weight = [](const EdgeSpec& edge) { return !edge.weight; };
  const bool completes_weights =
      weights == WeightRule::metropolis && std::ranges::any_of(graph.edges, lacks_weight);
  std::unordered_map<std::uint64_t, std::size_t> seen;
  seen.reserve(graph.edges.size() * 2);
  for (std::size_t i = 0; i < graph.edges.size(); ++i) {
    const auto& edge = graph.edges[i];
    for (const PeerId end : {edge.from, edge.to})
      if (end >= peers)
        return EdgeError{
            i, fmt::format(
                   "edge {} refers to peer {}, but valid ranks are 0 to {}; use as many peers as the graph "
                   "has nodes, or fix the edge",
                   describe(edge, members), end, peers - 1)};
    if (edge.from == edge.to && !edge.weight)
      return EdgeError{
          i,
          fmt::format("edge {} connects a peer to itself; remove it, or add a weight to set the self weight",
                      describe(edge, members))};
    if (const auto [at, inserted] = seen.emplace(edge_key(edge, graph.directed), i); !inserted) {
      const EdgeSpec& first = graph.edges[at->second];
      std::string message = fmt::format("edge {} duplicates edge {} of the list, {}; remove one of them",
                                        describe(edge, members), at->second + 1, describe(first, members));
      if (first.from != edge.from)
        message += ", because an edge connects both ways unless the graph has `directed: true`";
      return EdgeError{i, std::move(message)};
    }
    if (edge.weight && !std::isfinite(*edge.weight))
      return EdgeError{i,
                       fmt::format("the weight of edge {} must be finite; use a mixing weight such as 0.25",
                                   describe(edge, members))};
    if (!edge.weight && weights == WeightRule::given)
      return EdgeError{
          i,
          fmt::format("edge {} has no weight, which weights: explicit requires; write [{}, {}, weight], or "
                      "remove `weights`",
                      describe(edge, members), peer_label(members, edge.from), peer_label(members, edge.to))};
    if (edge.weight && replaces_weights(weights) && !completes_weights)
      return EdgeError{
          i, fmt::format("edge {} has a weight, which weights: {} does not allow; remove it, or remove "
                         "`weights`",
                         describe(edge, members), name(weights))};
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
  for (const auto& edge : graph.edges) {
    if (edge.from != edge.to && edge.weight != 0.0) pairs.emplace_back(edge.from, edge.to);
    if (edge.weight) has_weights = true;
  }
  auto rule = std::make_unique<AdjacencyRule>(peers, pairs, graph.directed);
  // Explicit weights leave nothing of the underlying ones.
  const WeightRule underlying = weights == WeightRule::given ? WeightRule::standard : weights;
  GOSSAMER_TRY_ASSIGN(auto by_rule, apply_weights(name, std::move(rule), underlying));
  if (!has_weights) return by_rule;
  return make_weighted(std::move(name), graph, weights, *by_rule, members);
}

}  // namespace gossamer
