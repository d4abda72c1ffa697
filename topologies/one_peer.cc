// Schedules in which every peer sends to one other peer per round: one-peer exponential and one-peer
// hypercube.
//
// Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep Training" (NeurIPS 2021): if n
// is a power of two, any log2 n consecutive rounds average exactly.
#include <algorithm>
#include <bit>
#include <cmath>
#include <numbers>
#include <numeric>

#include "base/check.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

std::size_t ceil_log2(std::size_t n) { return n <= 1 ? 0 : static_cast<std::size_t>(std::bit_width(n - 1)); }

class OnePeerExponential final : public Topology {
 public:
  explicit OnePeerExponential(std::size_t peers) : peers_(peers), hops_(ceil_log2(peers)) {}
  std::string_view name() const override { return "one-peer-exponential"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return std::max<std::size_t>(hops_, 1); }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    if (hops_ == 0) return {};
    const std::size_t hop = std::size_t{1} << (round % hops_);
    return {0.5,
            {{static_cast<PeerId>((self + peers_ - hop) % peers_), 0.5}},
            {{static_cast<PeerId>((self + hop) % peers_), 0.5}}};
  }

  TopologyProperties properties() const override {
    TopologyProperties properties;
    if (peers_ < 2) return properties;
    properties.degree = 1;
    properties.connected = properties.doubly_stochastic = true;
    properties.symmetric = peers_ == 2;
    properties.source = "closed form (the rounds are circulant and commute)";
    if (std::has_single_bit(peers_)) {
      properties.beta = properties.second_modulus = 0;
      properties.exact_after = hops_;
      if (peers_ == 2) properties.lambda_min = 0;
      return properties;
    }
    // A round with hop h scales the k-th Fourier vector by |cos(pi k h / n)|. The factors multiply over a
    // period.
    double max_modulus = 0;
    for (std::size_t k = 1; k <= peers_ / 2; ++k) {
      double product = 1;
      for (std::size_t l = 0; l < hops_ && product > max_modulus; ++l)  // no factor exceeds 1
        product *= std::abs(std::cos(std::numbers::pi * static_cast<double>((k << l) % peers_) /
                                     static_cast<double>(peers_)));
      max_modulus = std::max(max_modulus, product);
    }
    properties.beta = properties.second_modulus = max_modulus;
    return properties;
  }

 private:
  std::size_t peers_;
  std::size_t hops_;
};

class OnePeerHypercube final : public Topology {
 public:
  explicit OnePeerHypercube(std::size_t peers) : peers_(peers), bits_(ceil_log2(peers)) {}
  std::string_view name() const override { return "one-peer-hypercube"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return std::max<std::size_t>(bits_, 1); }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    if (bits_ == 0) return {};
    const auto partner = static_cast<PeerId>(self ^ (std::size_t{1} << (round % bits_)));
    return {0.5, {{partner, 0.5}}, {{partner, 0.5}}};
  }

  TopologyProperties properties() const override {
    TopologyProperties properties;
    if (peers_ < 2) return properties;
    properties.degree = 1;
    properties.bipartite = properties.connected = properties.doubly_stochastic = properties.symmetric = true;
    properties.beta = properties.second_modulus = 0;
    properties.exact_after = bits_;
    if (bits_ == 1) properties.lambda_min = 0;
    properties.source = "closed form (each round averages over one bit of the rank)";
    return properties;
  }

 private:
  std::size_t peers_;
  std::size_t bits_;
};

Result<std::unique_ptr<Topology>> make_exponential(const FamilyRequest& request) {
  GOSSAMER_TRY(reject_weight_rule("one-peer-exponential", request.weights,
                                  "1/2 each for the local and the received model", kEqualShareRules));
  return std::make_unique<OnePeerExponential>(request.peers);
}

Result<std::unique_ptr<Topology>> make_one_peer_hypercube(const FamilyRequest& request) {
  GOSSAMER_TRY(require_power_of_two("one-peer-hypercube", request.peers, "base"));
  // For pairs, all these rules give the weight 1/2.
  constexpr WeightRule kEquivalent[] = {WeightRule::uniform,           WeightRule::row_stochastic,
                                        WeightRule::column_stochastic, WeightRule::metropolis,
                                        WeightRule::max_degree,        WeightRule::best_constant};
  GOSSAMER_TRY(reject_weight_rule("one-peer-hypercube", request.weights,
                                  "1/2 each for the local and the received model", kEquivalent));
  return std::make_unique<OnePeerHypercube>(request.peers);
}

}  // namespace

Family one_peer_exponential_family() {
  return {"one-peer-exponential",
          "round t: peer i sends to i + 2^(t mod L); directed; exact after log2 n rounds when n is a power "
          "of two",
          {},
          make_exponential,
          true};
}

Family one_peer_hypercube_family() {
  return {"one-peer-hypercube",
          "round t: pairs differ in bit t mod log2 n; symmetric, exact after log2 n rounds",
          {},
          make_one_peer_hypercube,
          true};
}

}  // namespace gossamer
