// Which peers exchange in which round, and with which weights.
//
// A Topology is a schedule of graphs: a pure function of the round. Every peer evaluates it by itself, and
// all get the same answer, because the answer depends only on the construction (family, peers, seed).
//
// W[i][j] is the weight that peer i gives to the payload of peer j. For averaging algorithms, rows of W sum
// to 1 (row stochastic); for push-sum, columns do (column stochastic). If W is symmetric, both do.
//
// Immutable after construction and therefore thread safe.
#pragma once

#include <cstddef>
#include <optional>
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

// One peer's edges in one round, each list in ascending order of peer and without the peer itself.
struct Neighbourhood {
  double self_weight = 1;
  std::vector<Edge> in;   // peers that send to this peer; weight W[self][peer]
  std::vector<Edge> out;  // peers that receive from this peer; weight W[peer][self]
  friend bool operator==(const Neighbourhood&, const Neighbourhood&) = default;
};

// Sums of weights may differ from 1 by this much.
inline constexpr double kWeightTolerance = 1e-9;

// What is known about a family without computation; check_topology() computes absent values. P is the product
// of the matrices of one period, J the matrix of all 1/n.
struct TopologyProperties {
  std::optional<std::size_t> degree;  // of every peer in every round
  std::optional<bool> bipartite;      // of the union over the period
  std::optional<bool> connected;
  std::optional<bool> doubly_stochastic;
  std::optional<bool> symmetric;
  std::optional<double> beta;              // ||P - J||_2
  std::optional<double> second_modulus;    // second largest |eigenvalue| of P
  std::optional<double> lambda_min;        // of a static symmetric W
  std::optional<std::size_t> exact_after;  // rounds until the product is J
  std::string source;                      // where the numbers come from, in words
};

class Topology {
 public:
  virtual ~Topology() = default;

  virtual std::string_view name() const = 0;
  virtual std::size_t peer_count() const = 0;

  // The number of rounds after which the graphs repeat: 1 for a static graph, 0 if they never repeat.
  virtual std::size_t period() const = 0;

  // The edges of `self`. Families with a rule take time proportional to the degree, not to the number of
  // peers. REQUIRES: self < peer_count().
  virtual Neighbourhood at(Round round, PeerId self) const = 0;

  virtual TopologyProperties properties() const { return {}; }
};

}  // namespace gossamer
