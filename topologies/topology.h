// A Topology defines which peers communicate in each round, and their mixing weights.
//
// It is a pure function of the round and its construction arguments (family, peers, seed), so every peer
// evaluates it locally without coordination.
//
// W[i][j] is the weight that peer i gives to the payload of peer j. Averaging algorithms need rows that sum
// to 1 (row stochastic), and push-sum needs columns that do (column stochastic). A symmetric W has both
// properties.
//
// Topologies are immutable and therefore thread-safe.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"

namespace gossamer {

struct Edge {
  PeerId peer = 0;
  double weight = 0;  // W[receiver][sender]
  friend bool operator==(const Edge&, const Edge&) = default;
};

// One peer's edges in one round. Both lists are sorted by rank and exclude the peer itself.
struct Neighbourhood {
  double self_weight = 1;
  std::vector<Edge> in;   // peers that send to this peer; weight W[self][peer]
  std::vector<Edge> out;  // peers that receive from this peer; weight W[peer][self]
  friend bool operator==(const Neighbourhood&, const Neighbourhood&) = default;
};

// Tolerance for row and column sums of W.
inline constexpr double kWeightTolerance = 1e-9;

// Properties known in closed form; check_topology() computes the rest. P is the product of the matrices over
// one period, and J is the averaging matrix with all entries 1/n.
struct TopologyProperties {
  std::optional<std::size_t> degree;  // set if equal for all peers and rounds
  std::optional<bool> bipartite;      // refers to the union of all rounds
  std::optional<bool> connected;
  std::optional<bool> doubly_stochastic;
  std::optional<bool> symmetric;
  std::optional<double> beta;              // ||P - J||_2
  std::optional<double> second_modulus;    // second largest |eigenvalue| of P
  std::optional<double> lambda_min;        // smallest eigenvalue of a static symmetric W
  std::optional<std::size_t> exact_after;  // rounds until the product is J
  bool reaches_all = false;                // a repair must keep P close to J; see repair.h
  std::string source;                      // human-readable derivation of these values
};

class Topology {
 public:
  virtual ~Topology() = default;

  virtual std::string_view name() const = 0;
  // Returns the kind of graph, which differs from name() if the user has named the topology.
  virtual std::string_view family() const { return name(); }
  virtual std::size_t peer_count() const = 0;

  // Returns the number of rounds after which the schedule repeats: 1 for a static graph, 0 if it is
  // aperiodic.
  virtual std::size_t period() const = 0;

  // Returns the edges of `self` in `round`. Structured families take O(degree) time.
  // REQUIRES: self < peer_count().
  virtual Neighbourhood at(Round round, PeerId self) const = 0;

  virtual TopologyProperties properties() const { return {}; }

  // For a schedule of matchings with the weight 1/2: returns the same kind of graph for fewer peers, against
  // which a repair is judged (repair.h). Its period must not be longer. Other graphs return null. Peer i of
  // the result stands for live[i]. REQUIRES: `live` is sorted and not empty.
  virtual std::unique_ptr<Topology> resized(std::span<const PeerId> /*live*/) const { return nullptr; }

  // The graph of the regular ranks, which a run uses while all spare ones are absent. Returns null if there
  // is none. See TopologySpec::first_spare.
  virtual const Topology* without_spare_ranks() const { return nullptr; }
};

}  // namespace gossamer
