// What a schedule of mixing matrices does to training, from the matrices alone.
//
// The model behind it: all peers take steps of size eta towards the same minimum, with independent noise, and
// average after each step. Vogels, Hendrikx and Jaggi, "Beyond spectral gap" (NeurIPS 2022).
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

// One round's W, rows sorted by peer.
struct MixingMatrix {
  std::vector<std::size_t> start{0};
  std::vector<Edge> entry;  // without the diagonal
  std::vector<double> self;

  void apply(const std::vector<double>& x, std::vector<double>* y) const {
    y->resize(self.size());
    for (std::size_t i = 0; i < self.size(); ++i) {
      double sum = self[i] * x[i];
      for (std::size_t e = start[i]; e < start[i + 1]; ++e) sum += entry[e].weight * x[entry[e].peer];
      (*y)[i] = sum;
    }
  }
  void apply_transposed(const std::vector<double>& x, std::vector<double>* y) const {
    y->resize(self.size());
    for (std::size_t i = 0; i < self.size(); ++i) (*y)[i] = self[i] * x[i];
    for (std::size_t i = 0; i < self.size(); ++i)
      for (std::size_t e = start[i]; e < start[i + 1]; ++e) (*y)[entry[e].peer] += entry[e].weight * x[i];
  }
};

MixingMatrix read_matrix(const Topology& topology, Round round);

struct MixingPrediction {
  // The squared distance of random models to their mean after a round, relative to that before it.
  double consensus_factor = 0;
  // The distance of a peer's model to the mean model, in units of eta sigma sqrt(D): sigma is the deviation
  // of one gradient's value, D the number of parameters.
  double expected_consensus = 0;
  // With averaging among so many peers in every round, a model would have as little noise.
  double effective_neighbours = 1;
};

// `rounds` repeat. For more than kDense peers the result is an estimate, to about 1 %. REQUIRES: at least 2
// peers; rows and columns of all matrices sum to 1; 0 < eta < 1.
MixingPrediction predict_mixing(std::span<const MixingMatrix> rounds, double eta);

}  // namespace gossamer
