// The shape of a topology, how fast it mixes and what a round of it costs.
#pragma once

#include <cstddef>
#include <optional>
#include <string>

#include "base/result.h"
#include "topologies/analysis/prediction.h"
#include "topologies/topology.h"

namespace gossamer {

struct CheckOptions {
  std::size_t parameters = 1'000'000;  // of the model; decides the bytes
  double eta = 0.01;                   // learning rate times curvature, for the prediction
  bool use_theory = true;              // use closed forms of the families; false computes everything
};

// P is the product of the mixing matrices of one period, or of `window` rounds if there is no period. J is
// the matrix of all 1/n.
struct TopologyReport {
  std::string name;
  std::size_t peers = 0;
  std::size_t period = 0;
  std::size_t window = 0;      // rounds looked at
  std::size_t degree_min = 0;  // receivers of one peer in one round
  std::size_t degree_max = 0;
  double self_weight_min = 0;
  bool symmetric = false;  // W of every round
  bool row_stochastic = false;
  bool column_stochastic = false;
  bool connected = false;                // all rounds together; strongly, if edges are directed
  bool bipartite = false;                // all rounds together, without directions
  bool tree = false;                     // static, undirected, connected, n-1 edges
  double beta = 0;                       // ||P - J||_2
  double second_eigenvalue_modulus = 0;  // of P
  double spectral_gap = 0;   // 1 - beta where rows and columns sum to 1, else 1 - second_eigenvalue_modulus
  double per_round_gap = 0;  // 1 - (1 - spectral_gap)^(1/window): compares schedules of different lengths
  std::optional<double> lambda_min;                // of a static symmetric W
  std::optional<std::size_t> rounds_to_consensus;  // until the product is exactly J; absent if never
  std::optional<MixingPrediction> prediction;      // if rows and columns sum to 1, and not from theory alone
  double bytes_per_peer_per_round = 0;             // sent, mean over peers and rounds, uncompressed float32
  double busiest_bytes_per_round = 0;              // sent by the busiest peer in its busiest round
  std::string method;                              // how the spectral numbers were obtained
  double residual = 0;  // an eigenvalue lies this near to the modulus; 0 for closed forms
  double lambda_min_residual = 0;
};

// Takes time in proportion to the edges of one period. Errors: unsupported for more than some 40 million
// edges without a closed form; invalid_argument if the topology contradicts itself (a peer sends to a
// receiver that does not expect it).
Result<TopologyReport> check_topology(const Topology& topology, const CheckOptions& options = {});

std::string to_json(const TopologyReport& report);
std::string to_text(const TopologyReport& report);

}  // namespace gossamer
