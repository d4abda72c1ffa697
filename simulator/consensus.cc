#include "simulator/consensus.h"

#include <fmt/format.h>
#include <cmath>

#include "base/input_limits.h"
#include "base/random.h"
#include "kernels/vector.h"

namespace gossamer::sim {
namespace {

std::vector<double> mean_of(const std::vector<float>& models, std::size_t peers, std::size_t dimension) {
  std::vector<double> mean(dimension);
  for (std::size_t peer = 0; peer < peers; ++peer)
    for (std::size_t i = 0; i < dimension; ++i) mean[i] += models[peer * dimension + i];
  for (double& value : mean) value /= static_cast<double>(peers);
  return mean;
}

double distance(const std::vector<float>& models, const std::vector<double>& mean, std::size_t peers) {
  const std::size_t dimension = mean.size();
  double sum = 0;
  for (std::size_t peer = 0; peer < peers; ++peer)
    for (std::size_t i = 0; i < dimension; ++i)
      sum += (models[peer * dimension + i] - mean[i]) * (models[peer * dimension + i] - mean[i]);
  return std::sqrt(sum / static_cast<double>(peers));
}

Result<> check_sums(const Topology& topology, Round round, std::size_t peer, const Neighbourhood& edges) {
  double row = edges.self_weight;
  double column = edges.self_weight;
  for (const Edge& edge : edges.in) row += edge.weight;
  for (const Edge& edge : edges.out) column += edge.weight;
  if (std::abs(row - 1) > 1e-9 || std::abs(column - 1) > 1e-9)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "in round {} of {} the weights of peer {} do not sum to 1 (row {:.6g}, column {:.6g}), so "
            "mixing would not preserve the mean; use a graph with doubly stochastic weights",
            round, topology.name(), peer, row, column));
  return {};
}

}  // namespace

void consensus_start(std::uint64_t seed, PeerId peer, std::span<float> model) {
  Random random(seed, Purpose::initial_model, peer);
  for (float& value : model) value = static_cast<float>(random.normal());
}

Result<ConsensusOutcome> run_consensus(const ConsensusSetup& setup) {
  const Topology& topology = *setup.topology;
  const std::size_t n = topology.peer_count();
  const std::size_t dimension = setup.dimension;
  // Two copies of the models, one sum, and the mean before and after.
  const double bytes_per_element = (2 * static_cast<double>(n) + 1) * sizeof(float) + 2 * sizeof(double);
  GOSSAMER_TRY(check_memory_need(bytes_per_element * static_cast<double>(dimension),
                                 fmt::format("averaging {} vectors of dimension {}", n, dimension),
                                 "use fewer peers or a smaller dimension"));
  ConsensusOutcome outcome;
  std::vector<float> now(n * dimension);
  std::vector<float> next(n * dimension);
  std::vector<float> sum(dimension);
  for (std::size_t peer = 0; peer < n; ++peer)
    consensus_start(setup.seed, static_cast<PeerId>(peer),
                    std::span(now).subspan(peer * dimension, dimension));
  const std::vector<double> mean = mean_of(now, n, dimension);
  outcome.distance.push_back(distance(now, mean, n));
  for (Round round = 0; round < setup.rounds; ++round) {
    for (std::size_t peer = 0; peer < n; ++peer) {
      const Neighbourhood edges = topology.at(round, static_cast<PeerId>(peer));
      GOSSAMER_TRY(check_sums(topology, round, peer, edges));
      outcome.payloads += edges.out.size();
      const float* own = now.data() + peer * dimension;
      std::fill(sum.begin(), sum.end(), 0.f);
      for (const Edge& edge : edges.in) {
        const auto weight = static_cast<float>(edge.weight);
        const float* theirs = now.data() + edge.peer * dimension;
        for (std::size_t i = 0; i < dimension; ++i) sum[i] += weight * (theirs[i] - own[i]);
      }
      const std::span<float> to = std::span(next).subspan(peer * dimension, dimension);
      copy({own, dimension}, to);
      axpy(1, sum, to);
    }
    now.swap(next);
    outcome.distance.push_back(distance(now, mean, n));
  }
  const std::vector<double> end = mean_of(now, n, dimension);
  for (std::size_t i = 0; i < dimension; ++i) outcome.mean_drift += (end[i] - mean[i]) * (end[i] - mean[i]);
  outcome.mean_drift = std::sqrt(outcome.mean_drift);
  outcome.models = std::move(now);
  return outcome;
}

}  // namespace gossamer::sim
