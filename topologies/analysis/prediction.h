// Predicts the effect of a topology on training from its mixing matrices.
//
// The model assumes that all peers take steps of size eta towards the same minimum, with independent gradient
// noise, and mix after each step. See Vogels, Hendrikx and Jaggi, "Beyond spectral gap" (NeurIPS 2022).
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "topologies/spectrum.h"
#include "topologies/topology.h"

namespace gossamer {

// One round's W in compressed sparse row format, with each row sorted by peer.
struct MixingMatrix {
  std::vector<std::size_t> start{0};  // row offsets into `entry`
  std::vector<Edge> entry;            // off-diagonal entries
  std::vector<double> self;           // diagonal entries (self weights)

  std::span<const Edge> row(std::size_t peer) const {
    return std::span(entry).subspan(start[peer], start[peer + 1] - start[peer]);
  }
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
  // Factor by which one round shrinks the squared consensus distance of random models.
  double consensus_factor = 0;
  // Steady-state distance between a local model and the averaged model, in units of eta sigma sqrt(D), where
  // sigma is the standard deviation of a gradient element and D is the parameter count.
  double expected_consensus = 0;
  // Size of a fully connected group that would achieve the same variance reduction.
  double effective_neighbours = 1;
};

// Treats `rounds` as one period, and applies `hops` of them after each step. Above `max_exact_peers` peers,
// the result is a stochastic estimate with an error of about 1 %. REQUIRES: at least 2 peers, doubly
// stochastic matrices, and 0 < eta < 1.
MixingPrediction predict_mixing(std::span<const MixingMatrix> rounds, double eta,
                                std::size_t max_exact_peers = kMaxDensePeers, std::size_t hops = 1);

}  // namespace gossamer
