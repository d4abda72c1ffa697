#include "topologies/normalize.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <queue>
#include <tuple>

namespace gossamer {
namespace {

double weight_sum(const std::vector<Edge>& edges) {
  double sum = 0;
  for (const Edge& edge : edges) sum += edge.weight;
  return sum;
}

// Updates an existing edge at both of its endpoints.
void update_edge(std::vector<Neighbourhood>& peers, PeerId from, PeerId to, double weight) {
  std::ranges::lower_bound(peers[from].out, to, {}, &Edge::peer)->weight = weight;
  std::ranges::lower_bound(peers[to].in, from, {}, &Edge::peer)->weight = weight;
}

// Replaces a nearly symmetric W with (W + W^T) / 2. Returns false for any other matrix.
bool symmetrize(std::vector<Neighbourhood>& peers, double tolerance) {
  const auto close = [tolerance](const Edge& a, const Edge& b) {
    return a.peer == b.peer && std::abs(a.weight - b.weight) <= tolerance;
  };
  for (const Neighbourhood& peer : peers)
    if (!std::ranges::equal(peer.in, peer.out, close)) return false;
  for (Neighbourhood& peer : peers)
    for (std::size_t e = 0; e < peer.in.size(); ++e)
      peer.in[e].weight = peer.out[e].weight = (peer.in[e].weight + peer.out[e].weight) / 2;
  return true;
}

// Equalizes each peer's incoming and outgoing weight by pushing the difference towards the root of a maximum
// spanning tree. Unlike Sinkhorn iteration, this is exact after one pass even if the graph mixes slowly.
// Changes nothing if a weight would move by more than 1 %, because the imbalance is then not rounding error.
void balance_flows(std::vector<Neighbourhood>& peers) {
  // The magnitude of the weight, the weight, the child, the parent, and whether the child is the sender.
  using TreeEdge = std::tuple<double, double, PeerId, PeerId, bool>;
  std::vector<TreeEdge> tree;
  std::priority_queue<TreeEdge> frontier;
  std::vector<bool> visited(peers.size());
  const auto visit = [&](PeerId peer) {
    visited[peer] = true;
    for (const Edge& edge : peers[peer].in)
      frontier.emplace(std::abs(edge.weight), edge.weight, edge.peer, peer, true);
    for (const Edge& edge : peers[peer].out)
      frontier.emplace(std::abs(edge.weight), edge.weight, edge.peer, peer, false);
  };
  for (PeerId root = 0; root < peers.size(); ++root) {
    if (!visited[root]) visit(root);
    while (!frontier.empty()) {
      const TreeEdge edge = frontier.top();
      frontier.pop();
      if (visited[std::get<2>(edge)]) continue;
      tree.push_back(edge);
      visit(std::get<2>(edge));
    }
  }
  std::vector<Neighbourhood> balanced = peers;
  for (auto edge = tree.rbegin(); edge != tree.rend(); ++edge) {
    const auto [magnitude, weight, child, parent, child_sends] = *edge;
    const double excess = weight_sum(balanced[child].in) - weight_sum(balanced[child].out);
    if (std::abs(excess) > 0.01 * magnitude) return;
    if (child_sends)
      update_edge(balanced, child, parent, weight + excess);
    else
      update_edge(balanced, parent, child, weight - excess);
  }
  peers = std::move(balanced);
}

}  // namespace

void normalize_weights(std::vector<Neighbourhood>& peers, bool prefers_columns, double tolerance) {
  double row_error = 0;
  double column_error = 0;
  for (const Neighbourhood& peer : peers) {
    row_error = std::max(row_error, std::abs(peer.self_weight + weight_sum(peer.in) - 1));
    column_error = std::max(column_error, std::abs(peer.self_weight + weight_sum(peer.out) - 1));
  }
  const bool rows = row_error <= tolerance;
  const bool columns = column_error <= tolerance;
  if (!(rows && row_error > kWeightTolerance) && !(columns && column_error > kWeightTolerance)) return;
  if (rows && columns && !symmetrize(peers, tolerance)) balance_flows(peers);

  // Self weights absorb the remaining error. Scaling all edges first keeps those that are zero from becoming
  // negative, and at zero if all peers have the same error.
  const bool by_columns = columns && (prefers_columns || !rows);
  const auto edges = by_columns ? &Neighbourhood::out : &Neighbourhood::in;
  const auto is_zero = [tolerance](double weight) { return std::abs(weight) <= tolerance; };
  std::optional<double> scale;
  for (const Neighbourhood& peer : peers)
    if (is_zero(peer.self_weight)) scale = std::max(scale, std::optional(weight_sum(peer.*edges)));
  for (Neighbourhood& peer : peers) {
    for (auto* list : {&peer.in, &peer.out})
      for (Edge& edge : *list) edge.weight /= scale.value_or(1);
    const double rest = 1 - weight_sum(peer.*edges);
    peer.self_weight = is_zero(peer.self_weight) ? std::max(0.0, rest) : rest;
  }
}

}  // namespace gossamer
