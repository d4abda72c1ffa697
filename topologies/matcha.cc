#include "topologies/matcha.h"

#include <fmt/format.h>
#include <Eigen/Eigenvalues>
#include <algorithm>
#include <boost/graph/adjacency_list.hpp>
#include <boost/graph/edge_coloring.hpp>
#include <cmath>
#include <numeric>

#include "base/check.h"
#include "base/random.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

using Dense = Eigen::MatrixXd;
using Pairs = std::vector<std::pair<PeerId, PeerId>>;

// Edge colouring (Misra and Gries 1992), which needs at most max degree + 1 matchings.
std::vector<Pairs> decompose(std::size_t peers, const Pairs& edges) {
  using Graph = boost::adjacency_list<boost::vecS, boost::vecS, boost::undirectedS, boost::no_property,
                                      boost::property<boost::edge_color_t, std::size_t>>;
  Graph graph(peers);
  for (const auto& [a, b] : edges) boost::add_edge(a, b, graph);
  const auto colour = boost::get(boost::edge_color, graph);
  std::vector<Pairs> matchings(boost::edge_coloring(graph, colour));
  for (const auto& [a, b] : edges)
    matchings[boost::get(colour, boost::edge(a, b, graph).first)].emplace_back(a, b);
  std::erase_if(matchings, [](const Pairs& matching) { return matching.empty(); });
  return matchings;
}

void add_laplacian(const Pairs& matching, double weight, Dense* sum) {
  for (const auto& [a, b] : matching) {
    (*sum)(a, a) += weight;
    (*sum)(b, b) += weight;
    (*sum)(a, b) -= weight;
    (*sum)(b, a) -= weight;
  }
}

// Each peer computes the plan independently. Rounding removes differences between processors.
double rounded(double value) { return std::round(value * 1e6) / 1e6; }

// Maximizes the algebraic connectivity of the expected Laplacian, a concave function, with the Frank-Wolfe
// method. The objective is smoothed over nearby eigenvalues because it is not differentiable at a repeated
// eigenvalue.
std::vector<double> activation(const std::vector<Pairs>& matchings, std::size_t peers, double budget) {
  const std::size_t m = matchings.size();
  const std::size_t n = peers;
  std::vector<double> active(m, budget);
  std::vector<double> best = active;
  std::vector<double> gain(m);
  std::vector<std::size_t> order(m);
  double best_value = -1;
  constexpr int kSteps = 200;
  for (int step = 0; step < kSteps && budget < 1; ++step) {
    Dense mean = Dense::Zero(static_cast<Eigen::Index>(n), static_cast<Eigen::Index>(n));
    for (std::size_t j = 0; j < m; ++j) add_laplacian(matchings[j], active[j], &mean);
    const Eigen::SelfAdjointEigenSolver<Dense> solved(mean);
    const auto& values = solved.eigenvalues();
    if (values[1] > best_value + 1e-6) {
      best_value = values[1];
      best = active;
    }
    const double width = std::max(values[1], 1e-3) * (0.1 + 2.0 / (step + 2));
    std::fill(gain.begin(), gain.end(), 0.0);
    for (Eigen::Index k = 1; k < values.size(); ++k) {
      const double share = std::exp((values[1] - values[k]) / width);
      if (share < 1e-9) break;
      const auto vector = solved.eigenvectors().col(k);
      for (std::size_t j = 0; j < m; ++j)
        for (const auto& [a, b] : matchings[j]) gain[j] += share * std::pow(vector[a] - vector[b], 2);
    }
    std::iota(order.begin(), order.end(), std::size_t{0});
    std::stable_sort(order.begin(), order.end(),
                     [&](std::size_t a, std::size_t b) { return rounded(gain[a]) > rounded(gain[b]); });
    const double length = 2.0 / (step + 3);
    double left = budget * static_cast<double>(m);
    for (const std::size_t j : order) {
      const double corner = std::clamp(left, 0.0, 1.0);
      left -= corner;
      active[j] += length * (corner - active[j]);
    }
  }
  for (double& probability : best) probability = rounded(probability);
  return best;
}

// Returns each edge once. Errors: invalid_argument unless the graph is static, undirected and connected.
Result<Pairs> edges_to_decompose(const Topology& graph) {
  const std::size_t n = graph.peer_count();
  Pairs edges;
  for (PeerId i = 0; i < n; ++i) {
    const Neighbourhood local = graph.at(0, i);
    const bool both = std::equal(local.in.begin(), local.in.end(), local.out.begin(), local.out.end(),
                                 [](const Edge& a, const Edge& b) { return a.peer == b.peer; });
    if (graph.period() != 1 || !both)
      return fail(
          Errc::invalid_argument,
          fmt::format("matcha requires a static undirected graph, but {} is directed or time-varying; use a "
                      "family such as random-regular",
                      graph.name()));
    for (const Edge& edge : local.out)
      if (edge.peer > i) edges.emplace_back(i, edge.peer);
  }
  if (!AdjacencyRule(n, edges, false).connected())
    return fail(
        Errc::invalid_argument,
        fmt::format("matcha requires a connected graph, but {} is disconnected; add edges", graph.name()));
  return edges;
}

// Sets the weight that minimizes rho, the largest eigenvalue of E[W^T W] - J = I - J - 2 w L + w^2 (L^2 + 2
// V). L is the mean and V the variance of the sampled Laplacian. That eigenvalue is convex in the weight w,
// so ternary search finds the minimum.
void choose_weight(std::size_t n, MatchaPlan& plan) {
  const auto size = static_cast<Eigen::Index>(n);
  Dense mean = Dense::Zero(size, size);
  Dense variance = Dense::Zero(size, size);
  for (std::size_t j = 0; j < plan.matchings.size(); ++j) {
    add_laplacian(plan.matchings[j], plan.active[j], &mean);
    add_laplacian(plan.matchings[j], plan.active[j] * (1 - plan.active[j]), &variance);
  }
  const Dense rest = Dense::Identity(size, size) - Dense::Constant(size, size, 1 / static_cast<double>(n));
  const Dense square = mean * mean + 2 * variance;
  const auto rho = [&](double w) {
    const Dense expected = rest - 2 * w * mean + w * w * square;
    return Eigen::SelfAdjointEigenSolver<Dense>(expected, Eigen::EigenvaluesOnly).eigenvalues()[size - 1];
  };
  double low = 0;
  double high = 1;
  for (int i = 0; i < 60; ++i) {
    const double third = (high - low) / 3;
    if (rho(low + third) < rho(high - third))
      high -= third;
    else
      low += third;
  }
  plan.weight = rounded(low);
  plan.rho = rho(plan.weight);
}

}  // namespace

Result<MatchaPlan> plan_matcha(const Topology& graph, double budget) {
  const std::size_t n = graph.peer_count();
  if (n > kMaxMatchaPeers)
    return fail(
        Errc::invalid_argument,
        fmt::format("matcha supports at most {} peers, but there are {}; use family: random-matching instead",
                    kMaxMatchaPeers, n));
  GOSSAMER_TRY_ASSIGN(const Pairs edges, edges_to_decompose(graph));
  MatchaPlan plan;
  if (n == 1) return plan;
  plan.matchings = decompose(n, edges);
  plan.active = activation(plan.matchings, n, budget);
  choose_weight(n, plan);
  return plan;
}

namespace {

class Matcha final : public Topology {
 public:
  Matcha(std::string name, std::size_t peers, const MatchaPlan& plan, std::uint64_t seed,
         std::uint64_t stream)
      : name_(std::move(name)), plan_(plan), seed_(seed), stream_(stream), partner_(peers) {
    for (auto& row : partner_) row.resize(plan.matchings.size(), kNone);
    for (std::size_t j = 0; j < plan.matchings.size(); ++j) {
      for (const auto& [a, b] : plan.matchings[j]) {
        partner_[a][j] = b;
        partner_[b][j] = a;
      }
    }
  }
  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return partner_.size(); }
  std::size_t period() const override { return partner_.size() > 1 ? 0 : 1; }
  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < partner_.size(), "peer rank is out of range for the topology");
    Random random(seed_, Purpose::topology, mix_seed(stream_, 0x6d6174636861), round);
    Neighbourhood local;
    for (std::size_t j = 0; j < plan_.active.size(); ++j)
      if (random.uniform() < plan_.active[j] && partner_[self][j] != kNone)
        local.in.push_back({partner_[self][j], plan_.weight});
    std::sort(local.in.begin(), local.in.end(), [](const Edge& a, const Edge& b) { return a.peer < b.peer; });
    local.self_weight = 1 - static_cast<double>(local.in.size()) * plan_.weight;
    local.out = local.in;
    return local;
  }
  TopologyProperties properties() const override {
    return {.connected = true, .doubly_stochastic = true, .symmetric = true};  // connected in the long run
  }

 private:
  static constexpr PeerId kNone = static_cast<PeerId>(-1);
  std::string name_;
  MatchaPlan plan_;
  std::uint64_t seed_;
  std::uint64_t stream_;
  std::vector<std::vector<PeerId>> partner_;  // indexed by [peer][matching]
};

}  // namespace

Result<std::unique_ptr<Topology>> make_matcha(const Topology& graph, double budget, std::uint64_t seed,
                                              std::uint64_t stream) {
  GOSSAMER_TRY_ASSIGN(const MatchaPlan plan, plan_matcha(graph, budget));
  return std::make_unique<Matcha>(fmt::format("matcha on {}", graph.name()), graph.peer_count(), plan, seed,
                                  stream);
}

}  // namespace gossamer
