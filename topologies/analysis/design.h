// Finds a topology for a given network: the graph, its schedule and its weights.
//
// The candidates are all families, placed so that near peers are neighbours, and schedules with many rounds
// inside of racks and few between them. For each one, the time of a round on this network and the noise that
// its averaging leaves in the models are computed, without training.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "topologies/analysis/prediction.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// What a local step and the payload of one round take, in seconds.
struct NetworkTimes {
  std::size_t peers = 0;
  std::vector<double> compute;    // of a local step, by peer
  std::vector<double> latency;    // from i to j, at [i * peers + j]
  std::vector<double> link;       // until the link from i to j has carried a payload, likewise
  double card = 0;                // until a network card has sent or received one
  std::vector<std::size_t> rack;  // of each peer; peers that have the same one are near each other
  std::vector<double> uplink;     // until the uplink of a rack has carried one, by rack

  // Of one payload from i to j if nothing else is sent.
  double alone(PeerId i, PeerId j) const;
};

// The mean time of a round if every peer waits only for its senders, as with synchronization: bulk. This is the
// largest cycle mean of the times between peers. Marfoq et al., "Throughput-Optimal Topology Design for
// Cross-Silo Federated Learning" (NeurIPS 2020).  It is no less than the time for which a card, a link or an
// uplink carries the payloads of a round.
double round_time(const NetworkTimes& times, std::span<const MixingMatrix> rounds);

struct Candidate {
  std::string name;
  TopologySpec spec;
  bool searched = false;  // a schedule for this network, and no family
  double round_time = 0;  // seconds
  MixingPrediction prediction;
  // The variance that gradient noise leaves in a peer's model if all candidates learn at the same pace: if a
  // round takes twice the time, its step is twice as large. Unit: variance of one gradient.
  double noise = 0;
};

// All candidates, the least noise first. `eta` is learning rate times curvature of the candidate with the
// fastest rounds. Errors: invalid_argument for fewer than 2 peers.
Result<std::vector<Candidate>> design_topology(const NetworkTimes& times, double eta);

}  // namespace gossamer
