// Searches for the best topology (graph, schedule and weights) for a given network.
//
// The candidates are all families, embedded so that nearby peers are neighbours, and hierarchical schedules
// that mix often within racks and rarely between them. They are ranked without training, by
// step time and steady-state gradient noise.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "topologies/analysis/prediction.h"
#include "topologies/analysis/step_time.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// A graph as an algorithm would run on it.
struct GraphInUse {
  TopologySpec spec;  // without what the algorithm ignores, such as weights
  ExchangeProfile profile;
};

// The algorithm for which a graph is designed. By default, it sends one payload to each neighbour and waits.
struct DesignTarget {
  // Returns nullopt if the algorithm does not support the graph.
  std::function<std::optional<GraphInUse>(const TopologySpec&)> use = {};
  std::optional<GraphInUse> baseline = {};  // what runs if the user names no graph
  // An asynchronous algorithm needs another model of its steps.
  StepTime (*predict_step)(const NetworkTimes&, const Topology&, const ExchangeProfile&) = step_time;
};

struct Candidate {
  std::string name;
  TopologySpec spec;
  bool searched = false;  // a hierarchical schedule built for this network, not a family
  bool baseline = false;
  double step_time = 0;       // seconds
  double bytes_per_step = 0;  // sent by the average peer
  MixingPrediction prediction;
  // Steady-state variance of a local model, relative to the variance of one gradient. Step sizes are scaled
  // with the step time, so that all candidates make equal progress per second.
  double noise = 0;
};

// Returns the supported candidates in order of increasing noise, except that only those precede the baseline
// that have clearly less noise and no longer steps. `eta` is the learning rate times the curvature for the
// candidate with the shortest steps.
//
// Errors: invalid_argument for fewer than 2 peers, or if the algorithm supports no candidate.
Result<std::vector<Candidate>> design_topology(const NetworkTimes& times, double eta,
                                               const DesignTarget& target = {});

}  // namespace gossamer
