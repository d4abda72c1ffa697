// MATCHA turns a static graph into a schedule that activates a random subset of its edges in each round.
//
// See Wang et al., "MATCHA: Speeding Up Decentralized SGD via Matching Decomposition Sampling" (2019). The
// graph is decomposed into matchings, and those that matter most for connectivity are activated most often.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"

namespace gossamer {

struct MatchaPlan {
  std::vector<std::vector<std::pair<PeerId, PeerId>>> matchings;
  std::vector<double> active;  // activation probability of each matching
  double weight = 0;           // mixing weight of every active edge
  double rho = 0;              // ||E[W^T W] - J||_2
};

inline constexpr std::size_t kMaxMatchaPeers = 256;

// `budget` is the expected fraction of active matchings. Returns Errc::invalid_argument unless `graph` is
// static, undirected and connected, and has at most kMaxMatchaPeers peers.
Result<MatchaPlan> plan_matcha(const Topology& graph, double budget);
Result<std::unique_ptr<Topology>> make_matcha(const Topology& graph, double budget, std::uint64_t seed,
                                              std::uint64_t stream);

}  // namespace gossamer
