// Unweighted static graphs, and the rules that assign mixing weights to them.
//
// Structured families compute neighbours on demand, while random and explicit graphs store them.
// apply_weights() turns either kind into a Topology.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "topologies/topology.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// The second smallest and the largest eigenvalue of the graph Laplacian L = D - A.
struct LaplacianExtremes {
  double second = 0;
  double largest = 0;
};

// An immutable, unweighted static graph. Neighbour lists are sorted, contain no duplicates and exclude
// `self`.
class GraphRule {
 public:
  virtual ~GraphRule() = default;
  virtual void senders(PeerId self, std::vector<PeerId>* peers) const = 0;
  virtual void receivers(PeerId self, std::vector<PeerId>* peers) const { senders(self, peers); }
  virtual std::size_t out_degree(PeerId) const { return max_degree_; }
  virtual std::size_t in_degree(PeerId self) const { return out_degree(self); }
  // Returns a value only for undirected graphs with a closed-form spectrum.
  virtual std::optional<LaplacianExtremes> laplacian() const { return std::nullopt; }
  // Returns the known properties of the mixing matrix that has `edge_weight` on every edge.
  virtual TopologyProperties properties(double edge_weight) const;

  std::size_t peer_count() const { return peers_; }
  std::size_t max_degree() const { return max_degree_; }
  bool directed() const { return directed_; }
  // Returns true if all peers have the same degree.
  bool regular() const { return regular_; }
  // Returns true if every edge has an endpoint of maximum degree, in which case all Metropolis weights are
  // equal.
  bool edges_reach_max_degree() const { return edges_reach_max_degree_; }

 protected:
  GraphRule(std::size_t peers, std::size_t max_degree) : peers_(peers), max_degree_(max_degree) {}

  // Subclasses override these defaults in their constructors.
  std::size_t peers_;
  std::size_t max_degree_;
  bool directed_ = false;
  bool regular_ = false;
  bool edges_reach_max_degree_ = false;
};

// Counts the peers reachable from peer 0. successors(peer) returns the range of its out-neighbours.
template <class Successors>
std::size_t count_reachable(std::size_t peers, const Successors& successors) {
  std::vector<char> seen(peers, 0);
  std::vector<PeerId> stack{0};
  seen[0] = 1;
  std::size_t found = 1;
  while (!stack.empty()) {
    const PeerId at = stack.back();
    stack.pop_back();
    for (const PeerId next : successors(at)) {
      if (seen[next]) continue;
      seen[next] = 1;
      ++found;
      stack.push_back(next);
    }
  }
  return found;
}

// Stored graphs need memory per peer, so check_stored_size() rejects larger peer counts.
inline constexpr std::size_t kMaxStoredPeers = std::size_t{1} << 20;
Result<> check_stored_size(std::string_view what, std::size_t peers);

// A stored graph (compressed sparse rows).
class AdjacencyRule final : public GraphRule {
 public:
  // REQUIRES: check_stored_size() accepts `peers`, all endpoints are below `peers`, and there are no
  // duplicates or self-loops. Each undirected edge is listed once.
  AdjacencyRule(std::size_t peers, const std::vector<std::pair<PeerId, PeerId>>& edges, bool directed);

  void senders(PeerId self, std::vector<PeerId>* peers) const override;
  void receivers(PeerId self, std::vector<PeerId>* peers) const override;
  std::size_t out_degree(PeerId self) const override { return out_.of(self).size(); }
  std::size_t in_degree(PeerId self) const override { return (directed_ ? in_ : out_).of(self).size(); }
  // Returns true if the graph is (strongly) connected.
  bool connected() const;

 private:
  struct Rows {
    std::vector<std::size_t> start;
    std::vector<PeerId> peer;
    std::span<const PeerId> of(PeerId self) const {
      return std::span(peer).subspan(start[self], start[self + 1] - start[self]);
    }
  };
  static Rows rows(std::size_t peers, const std::vector<std::pair<PeerId, PeerId>>& edges, bool backwards,
                   bool both);

  Rows out_;
  Rows in_;  // empty if the graph is undirected
};

// Assigns weights according to `rule`. Returns Errc::invalid_argument if the rule does not apply to the
// graph, such as metropolis on directed edges.
Result<std::unique_ptr<Topology>> apply_weights(std::string name, std::unique_ptr<GraphRule> graph,
                                                WeightRule rule);

// The rules that give each peer equal shares of itself and its neighbours. They agree on a regular graph.
inline constexpr WeightRule kEqualShareRules[] = {WeightRule::uniform, WeightRule::row_stochastic,
                                                  WeightRule::column_stochastic};

// For a family that defines its own weights: rejects all rules but the default and the `equivalent` ones,
// which would give the same weights.
Result<> reject_weight_rule(std::string_view family, WeightRule rule, std::string_view reason,
                            std::span<const WeightRule> equivalent = {});

}  // namespace gossamer
