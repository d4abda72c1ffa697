// Circulant graphs, in which peer i sends to peer i + h for every hop h: ring, static-exponential,
// circulant and empty.
//
// The Fourier vectors are eigenvectors of every circulant matrix, so each eigenvalue is a sum over the hops.
#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numbers>
#include <numeric>

#include "topologies/family_list.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

class CirculantRule final : public GraphRule {
 public:
  // REQUIRES: `hops` are ascending, distinct and in 1 .. peers-1.
  CirculantRule(std::size_t peers, std::vector<std::size_t> hops)
      : GraphRule(peers, hops.size()), hops_(std::move(hops)) {
    regular_ = edges_reach_max_degree_ = true;
    for (const std::size_t h : hops_)
      if (!std::binary_search(hops_.begin(), hops_.end(), peers_ - h)) directed_ = true;
  }

  void senders(PeerId self, std::vector<PeerId>* peers) const override { shifted(self, true, peers); }
  void receivers(PeerId self, std::vector<PeerId>* peers) const override { shifted(self, false, peers); }

  std::optional<LaplacianExtremes> laplacian() const override {
    if (directed_ || peers_ < 2) return std::nullopt;
    LaplacianExtremes ends{4.0 * static_cast<double>(peers_), 0};
    for (std::size_t k = 1; k <= peers_ / 2; ++k) {
      const double value = symbol(k).first;
      ends.second = std::min(ends.second, value);
      ends.largest = std::max(ends.largest, value);
    }
    if (!is_connected()) ends.second = 0;
    return ends;
  }

  TopologyProperties properties(double edge_weight) const override {
    TopologyProperties properties = directed_ ? TopologyProperties{} : GraphRule::properties(edge_weight);
    properties.degree = max_degree();
    if (peers_ < 2) return properties;
    properties.connected = is_connected();
    properties.doubly_stochastic = true;
    properties.symmetric = !directed_;
    properties.source = "closed form (Fourier vectors of a circulant matrix)";
    if (!directed_) return properties;
    double max_modulus = 0;
    for (std::size_t k = 1; k <= peers_ / 2; ++k) {
      const auto [real, imaginary] = symbol(k);
      max_modulus = std::max(max_modulus, std::hypot(1 - edge_weight * real, edge_weight * imaginary));
    }
    if (!is_connected()) max_modulus = 1;
    properties.beta = properties.second_modulus = max_modulus;  // circulant matrices are normal
    return properties;
  }

 private:
  void shifted(PeerId self, bool backwards, std::vector<PeerId>* peers) const {
    peers->clear();
    for (const std::size_t h : hops_)
      peers->push_back(static_cast<PeerId>((self + (backwards ? peers_ - h : h)) % peers_));
    std::sort(peers->begin(), peers->end());
  }
  // Returns the k-th Laplacian eigenvalue as (real, imaginary): the sum of 1 - exp(-2 pi i k h / n) over the
  // hops h. The half-angle formula avoids cancellation in 1 - cos(x) for small x.
  std::pair<double, double> symbol(std::size_t k) const {
    double real = 0;
    double imaginary = 0;
    for (const std::size_t h : hops_) {
      const double half =
          std::numbers::pi * static_cast<double>(k * h % peers_) / static_cast<double>(peers_);
      const double sine = std::sin(half);
      real += 2 * sine * sine;
      imaginary += 2 * sine * std::cos(half);
    }
    return {real, imaginary};
  }
  bool is_connected() const {
    std::size_t common = peers_;
    for (const std::size_t h : hops_) common = std::gcd(common, h);
    return common == 1;
  }

  std::vector<std::size_t> hops_;
};

std::unique_ptr<GraphRule> circulant(std::size_t peers, std::vector<std::size_t> hops, bool bidirectional) {
  if (bidirectional) {
    const auto count = hops.size();
    for (std::size_t i = 0; i < count; ++i) hops.push_back(peers - hops[i]);
  }
  std::sort(hops.begin(), hops.end());
  hops.erase(std::unique(hops.begin(), hops.end()), hops.end());
  return std::make_unique<CirculantRule>(peers, std::move(hops));
}

Result<std::unique_ptr<Topology>> make_ring(const FamilyRequest& request) {
  std::vector<std::size_t> hops;
  if (request.peers > 1) hops = {1};
  return apply_weights("ring", circulant(request.peers, hops, !request.flag("directed")), request.weights);
}

Result<std::unique_ptr<Topology>> make_static_exponential(const FamilyRequest& request) {
  std::vector<std::size_t> hops;
  for (std::size_t h = 1; h < request.peers; h *= 2) hops.push_back(h);
  return apply_weights("static-exponential", circulant(request.peers, hops, request.flag("symmetric")),
                       request.weights);
}

Result<std::unique_ptr<Topology>> make_circulant(const FamilyRequest& request) {
  const auto found = request.options->find("hops");
  if (found == request.options->end() || found->second.empty())
    return fail(Errc::invalid_argument, "circulant needs hops, for example hops: [1, 4]");
  std::vector<std::size_t> hops;
  for (const double h : found->second) {
    if (h >= static_cast<double>(request.peers))
      return fail(Errc::invalid_argument,
                  fmt::format("circulant: hop {} is out of range for {} peers; use 1 to {}", h, request.peers,
                              request.peers - 1));
    hops.push_back(static_cast<std::size_t>(h));
  }
  return apply_weights("circulant", circulant(request.peers, hops, !request.flag("directed")),
                       request.weights);
}

Result<std::unique_ptr<Topology>> make_empty(const FamilyRequest& request) {
  GOSSAMER_TRY(reject_weight_rule("empty", request.weights, "every self weight is 1", kEqualShareRules));
  return apply_weights("empty", circulant(request.peers, {}, false), request.weights);
}

constexpr auto kFlag = FamilyOption::Kind::flag;

}  // namespace

Family ring_family() {
  return {"ring",
          "peer i exchanges with i-1 and i+1; gap about 4 pi^2 / (3 n^2)",
          {{"directed", kFlag, 0, 1, "send to i+1 only (default: both directions)"}},
          make_ring};
}

Family empty_family() { return {"empty", "no edges, so every peer trains on its own", {}, make_empty, true}; }

Family static_exponential_family() {
  return {"static-exponential",
          "peer i sends to i+1, i+2, i+4, ...; directed, doubly stochastic, gap 2/(L+1)",
          {{"symmetric", kFlag, 0, 1, "send backwards too, so that W is symmetric (default: forwards only)"}},
          make_static_exponential};
}

Family circulant_family() {
  return {
      "circulant",
      "peer i exchanges with i-h and i+h for every hop h; a ring is hops: [1]",
      {{"hops", FamilyOption::Kind::counts, 1, 4294967295.0, "rank offsets, for example [1, 4] (required)"},
       {"directed", kFlag, 0, 1, "send to i+h only (default: both directions)"}},
      make_circulant};
}

}  // namespace gossamer
