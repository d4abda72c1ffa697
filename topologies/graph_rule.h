// Static graphs without weights, and the rules that add weights.
//
// Regular families compute the neighbours of a peer; random and explicit graphs store them. weigh() makes a
// Topology of either.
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
struct LaplacianEnds {
  double second = 0;
  double largest = 0;
};

// A static graph without weights. Immutable. Lists of peers are ascending, without `self` and without
// repetition.
class GraphRule {
 public:
  virtual ~GraphRule() = default;
  virtual void senders(PeerId self, std::vector<PeerId>* peers) const = 0;
  virtual void receivers(PeerId self, std::vector<PeerId>* peers) const { senders(self, peers); }
  virtual std::size_t out_degree(PeerId) const { return max_degree_; }
  // Known only for undirected graphs with a closed form.
  virtual std::optional<LaplacianEnds> laplacian() const { return std::nullopt; }
  // What is known about the matrix with weight `edge_weight` on every edge.
  virtual TopologyProperties properties(double edge_weight) const;

  std::size_t peer_count() const { return peers_; }
  std::size_t max_degree() const { return max_degree_; }
  bool directed() const { return directed_; }
  // Whether every peer has the largest degree.
  bool regular() const { return regular_; }
  // Whether every edge has an end of the largest degree. If so, Metropolis weights are the same on all edges.
  bool edges_reach_max_degree() const { return edges_reach_max_degree_; }

 protected:
  GraphRule(std::size_t peers, std::size_t max_degree) : peers_(peers), max_degree_(max_degree) {}

  // A derived class sets in its constructor what differs.
  std::size_t peers_, max_degree_;
  bool directed_ = false, regular_ = false, edges_reach_max_degree_ = false;
};

// The number of peers that can be reached from peer 0. next_of(peer) is the range of peers that follow.
template <class NextOf>
std::size_t reachable(std::size_t peers, const NextOf& next_of) {
  std::vector<char> seen(peers, 0);
  std::vector<PeerId> stack{0};
  seen[0] = 1;
  std::size_t found = 1;
  while (!stack.empty()) {
    const PeerId at = stack.back();
    stack.pop_back();
    for (const PeerId next : next_of(at)) {
      if (seen[next]) continue;
      seen[next] = 1;
      ++found;
      stack.push_back(next);
    }
  }
  return found;
}

// A stored graph takes memory for each peer, so check_stored() refuses more peers than this.
inline constexpr std::size_t kStoredPeersMax = std::size_t{1} << 24;
Result<> check_stored(std::string_view what, std::size_t peers);

// A stored graph (compressed sparse rows).
class AdjacencyRule final : public GraphRule {
 public:
  // REQUIRES: check_stored() accepts `peers`; edges have ends < peers, no repetition and no self loops. An
  // undirected edge is given once.
  AdjacencyRule(std::size_t peers, const std::vector<std::pair<PeerId, PeerId>>& edges, bool directed);

  void senders(PeerId self, std::vector<PeerId>* peers) const override;
  void receivers(PeerId self, std::vector<PeerId>* peers) const override;
  std::size_t out_degree(PeerId self) const override { return out_.of(self).size(); }
  // Whether every peer reaches every other along the edges.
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

  Rows out_, in_;  // in_ stays empty when undirected
};

// Adds the weights of `rule`. Errors: invalid_argument if the rule does not suit the graph, for example
// metropolis on directed edges.
Result<std::unique_ptr<Topology>> weigh(std::string name, std::unique_ptr<GraphRule> graph, WeightRule rule);

// For families with weights of their own: refuses every rule but the standard one.
Result<> needs_own_weights(std::string_view family, WeightRule rule, std::string_view why);

}  // namespace gossamer
