#include "topologies/analysis/prediction.h"

#include <algorithm>
#include <cmath>

#include "base/random.h"

namespace gossamer {

MixingMatrix read_matrix(const Topology& topology, Round round) {
  MixingMatrix matrix;
  for (PeerId i = 0; i < topology.peer_count(); ++i) {
    const Neighbourhood local = topology.at(round, i);
    matrix.self.push_back(local.self_weight);
    matrix.entry.insert(matrix.entry.end(), local.in.begin(), local.in.end());
    matrix.start.push_back(matrix.entry.size());
  }
  return matrix;
}

namespace {

// A batch of zero-sum probe vectors, stored with one row per peer.
class Probes {
 public:
  // If `exact`, the probes are the columns of I - J, so squares() equals ||P - J||_F^2. Otherwise they are
  // random, and squares() is an unbiased estimate.
  Probes(std::size_t peers, bool exact) : count_(exact ? peers : std::max<std::size_t>(2, 8192 / peers)) {
    const auto n = static_cast<double>(peers);
    values_.assign(peers * count_, exact ? -1 / n : 0);
    if (exact) {
      for (std::size_t i = 0; i < peers; ++i) values_[i * count_ + i] += 1;
      return;
    }
    Random random(0x70726f6265, Purpose::topology);
    scale_ = 1 / static_cast<double>(count_);
    std::vector<double> mean(count_, 0);
    for (std::size_t at = 0; at < values_.size(); ++at) {
      values_[at] = random() % 2 == 0 ? 1 : -1;
      mean[at % count_] += values_[at] / n;
    }
    for (std::size_t at = 0; at < values_.size(); ++at) values_[at] -= mean[at % count_];
  }
  std::size_t count() const { return count_; }

  void mix(const MixingMatrix& w) {
    next_.resize(values_.size());
    for (std::size_t i = 0; i < w.self.size(); ++i) {
      double* to = next_.data() + i * count_;
      const double* own = values_.data() + i * count_;
      for (std::size_t k = 0; k < count_; ++k) to[k] = w.self[i] * own[k];
      for (std::size_t e = w.start[i]; e < w.start[i + 1]; ++e) {
        const double* from = values_.data() + w.entry[e].peer * count_;
        for (std::size_t k = 0; k < count_; ++k) to[k] += w.entry[e].weight * from[k];
      }
    }
    std::swap(values_, next_);
  }
  double squares() const {
    double sum = 0;
    for (const double value : values_) sum += value * value;
    return sum * scale_;
  }

 private:
  std::size_t count_;
  double scale_ = 1;
  std::vector<double> values_;
  std::vector<double> next_;
};

}  // namespace

// Noise injected t rounds ago has decayed by (1 - eta)^(t-1) and passed through the product P_t of t
// matrices. It contributes (1 - eta)^(2(t-1)) ||P_t - J||_F^2 / n to the mean squared distance.
MixingPrediction predict_mixing(std::span<const MixingMatrix> rounds, double eta, std::size_t max_exact_peers,
                                std::size_t hops) {
  const std::size_t peers = rounds.front().self.size();
  const auto n = static_cast<double>(peers);
  const double keep = (1 - eta) * (1 - eta);
  MixingPrediction result;
  std::size_t edges = 0;
  for (const MixingMatrix& w : rounds) {
    double squares = -1;
    for (const double self : w.self) squares += self * self;
    for (const Edge& edge : w.entry) squares += edge.weight * edge.weight;
    result.consensus_factor += std::max(0.0, squares) / (n - 1) / static_cast<double>(rounds.size());
    edges += w.entry.size() + peers;
  }
  const bool exact = peers <= max_exact_peers;
  const Probes fresh(peers, exact);
  // Average over all starting rounds, or over a subset if that is too expensive.
  const double work = static_cast<double>(edges / rounds.size() * fresh.count()) / (1 - keep) * 20;
  const auto affordable = static_cast<std::size_t>(std::max(1.0, 1e9 / work));
  constexpr std::size_t kMaxStarts = 512;
  const std::size_t starts = std::min({rounds.size(), affordable, kMaxStarts});
  double sum = 0;
  for (std::size_t start = 0; start < starts; ++start) {
    Probes probes = fresh;
    std::size_t round = start * rounds.size() / starts * hops % rounds.size();
    double own = 0;  // the contribution of this start
    for (double weight = 1; weight > 1e-9; weight *= keep) {
      for (std::size_t hop = 0; hop < hops; ++hop) {
        probes.mix(rounds[round]);
        round = (round + 1) % rounds.size();
      }
      const double share = probes.squares() / n;
      sum += weight * share / static_cast<double>(starts);
      own += weight * share;
      // The share never grows, which bounds the rest of the series. An estimate needs only three digits.
      if (share < 1e-12 || (!exact && weight * share / (1 - keep) < 1e-3 * own)) break;
    }
  }
  result.expected_consensus = std::sqrt(sum);
  result.effective_neighbours = 1 / (1 - keep) / (sum + 1 / n / (1 - keep));
  return result;
}

}  // namespace gossamer
