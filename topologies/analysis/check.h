// Analyses a topology's structure, mixing rate and communication cost.
#pragma once

#include <cstddef>
#include <optional>
#include <string>

#include "base/result.h"
#include "topologies/analysis/prediction.h"
#include "topologies/topology.h"

namespace gossamer {

struct CheckOptions {
  std::size_t parameters = 1'000'000;  // model size, used to compute bytes per round
  double eta = 0.01;                   // learning rate times curvature, for the prediction
  bool use_theory = true;              // use closed forms where available instead of numerical methods
};

// Below, P is the product of the mixing matrices over one period, and J is the averaging matrix with all
// entries 1/n. For an aperiodic schedule, `beta` and `second_eigenvalue_modulus` are instead the worst-case
// root-mean-square contraction of one round, estimated from `window` rounds.
struct TopologyReport {
  std::string name;
  std::size_t peers = 0;
  std::size_t period = 0;
  std::size_t window = 0;      // number of rounds analysed
  std::size_t degree_min = 0;  // out-degree, over all peers and rounds
  std::size_t degree_max = 0;
  double senders = 0;  // the peers that have an outgoing edge, averaged over the rounds
  double self_weight_min = 0;
  bool symmetric = false;  // holds for W in every round
  bool row_stochastic = false;
  bool column_stochastic = false;
  bool connected = false;                // the union of all rounds is (strongly) connected
  bool bipartite = false;                // the union of all rounds is bipartite, ignoring edge directions
  bool tree = false;                     // static, undirected, connected, n-1 edges
  double beta = 0;                       // ||P - J||_2
  double second_eigenvalue_modulus = 0;  // of P
  double spectral_gap = 0;   // 1 - beta if doubly stochastic, otherwise 1 - second_eigenvalue_modulus
  double per_round_gap = 0;  // 1 - (1 - spectral_gap)^(1/period): compares schedules of different lengths
  std::optional<double> lambda_min;                // smallest eigenvalue; set only for a static symmetric W
  std::optional<std::size_t> rounds_to_consensus;  // rounds until the product equals J, if ever
  // Set only if W is doubly stochastic and small enough to enumerate its edges.
  std::optional<MixingPrediction> prediction;
  // Uncompressed float32 bytes sent, averaged over peers and rounds.
  double bytes_per_peer_per_round = 0;
  double busiest_bytes_per_round = 0;  // maximum over peers and rounds
  std::string method;                  // how the eigenvalues were computed
  double residual = 0;                 // error bound of the eigenvalue; 0 for closed forms
  double lambda_min_residual = 0;
};

// Runs in time proportional to the number of edges in one period. Returns Errc::unsupported for more than 40
// million edges without a closed form, and Errc::invalid_argument if the incoming and outgoing edge lists are
// inconsistent.
Result<TopologyReport> check_topology(const Topology& topology, const CheckOptions& options = {});

std::string to_json(const TopologyReport& report);
std::string to_text(const TopologyReport& report);

}  // namespace gossamer
