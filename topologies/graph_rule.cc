#include "topologies/graph_rule.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <mutex>

#include "base/check.h"
#include "topologies/spectrum.h"

namespace gossamer {

TopologyProperties GraphRule::properties(double edge_weight) const {
  TopologyProperties properties;
  if (regular()) properties.degree = max_degree();
  const auto ends = laplacian();
  if (!ends) return properties;
  properties.connected = ends->second > 0;
  properties.symmetric = properties.doubly_stochastic = true;
  const double second = 1 - edge_weight * ends->second;
  properties.lambda_min = 1 - edge_weight * ends->largest;
  properties.beta = properties.second_modulus = std::max(std::abs(second), std::abs(*properties.lambda_min));
  if (*properties.beta < 1e-14) {
    properties.beta = properties.second_modulus = 0;
    properties.exact_after = 1;
  }
  properties.source = "closed form (Laplacian eigenvalues of the family)";
  return properties;
}

Result<> check_stored_size(std::string_view what, std::size_t peers) {
  if (peers <= kMaxStoredPeers) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("{}: {} peers exceed the limit of {} for a stored graph; number the peers consecutively "
                  "from 0, or use a structured family such as ring or one-peer-exponential",
                  what, peers, kMaxStoredPeers));
}

AdjacencyRule::Rows AdjacencyRule::rows(std::size_t peers,
                                        const std::vector<std::pair<PeerId, PeerId>>& edges, bool backwards,
                                        bool both) {
  Rows rows;
  rows.start.assign(peers + 1, 0);
  for (const auto& [from, to] : edges) {
    ++rows.start[(backwards ? to : from) + 1];
    if (both) ++rows.start[to + 1];
  }
  for (std::size_t i = 0; i < peers; ++i) rows.start[i + 1] += rows.start[i];
  rows.peer.resize(rows.start[peers]);
  auto next = rows.start;
  for (const auto& [from, to] : edges) {
    if (backwards) {
      rows.peer[next[to]++] = from;
    } else {
      rows.peer[next[from]++] = to;
      if (both) rows.peer[next[to]++] = from;
    }
  }
  for (std::size_t i = 0; i < peers; ++i)
    std::sort(rows.peer.begin() + static_cast<std::ptrdiff_t>(rows.start[i]),
              rows.peer.begin() + static_cast<std::ptrdiff_t>(rows.start[i + 1]));
  return rows;
}

AdjacencyRule::AdjacencyRule(std::size_t peers, const std::vector<std::pair<PeerId, PeerId>>& edges,
                             bool directed)
    : GraphRule(peers, 0), out_(rows(peers, edges, false, !directed)) {
  directed_ = directed;
  if (directed) in_ = rows(peers, edges, true, false);
  for (PeerId i = 0; i < peers; ++i) {
    max_degree_ = std::max(max_degree_, out_.of(i).size());
    if (directed) max_degree_ = std::max(max_degree_, in_.of(i).size());
  }
}

void AdjacencyRule::receivers(PeerId self, std::vector<PeerId>* peers) const {
  const auto row = out_.of(self);
  peers->assign(row.begin(), row.end());
}

void AdjacencyRule::senders(PeerId self, std::vector<PeerId>* peers) const {
  const auto row = (directed_ ? in_ : out_).of(self);
  peers->assign(row.begin(), row.end());
}

bool AdjacencyRule::connected() const {
  const auto reaches_all = [this](const Rows& rows) {
    return count_reachable(peers_, [&](PeerId at) { return rows.of(at); }) == peers_;
  };
  return peers_ == 0 || (reaches_all(out_) && (!directed_ || reaches_all(in_)));
}

namespace {

class WeightedGraph final : public Topology {
 public:
  WeightedGraph(std::string name, std::unique_ptr<GraphRule> graph, WeightRule rule, double constant)
      : name_(std::move(name)), graph_(std::move(graph)), rule_(rule), constant_(constant) {}

  std::string_view name() const override { return name_; }
  std::size_t peer_count() const override { return graph_->peer_count(); }
  std::size_t period() const override { return 1; }

  Neighbourhood at(Round, PeerId self) const override {
    GOSSAMER_CHECK(self < peer_count(), "peer rank is out of range for the topology");
    if (rule_ == WeightRule::row_stochastic) return equal_shares_of_receivers(self);
    std::vector<PeerId> peers;
    graph_->senders(self, &peers);
    Neighbourhood local;
    local.in.reserve(peers.size());
    const std::size_t self_degree = graph_->out_degree(self);
    double in_weight = 0;
    for (const PeerId peer : peers) {
      const double w = weight(graph_->out_degree(peer), self_degree);
      local.in.push_back({peer, w});
      in_weight += w;
    }
    local.self_weight = uses_sender_degree() ? self_weight(self_degree) : 1 - in_weight;
    if (!graph_->directed() && !uses_sender_degree()) {
      local.out = local.in;
      return local;
    }
    graph_->receivers(self, &peers);
    local.out.reserve(peers.size());
    for (const PeerId peer : peers)
      local.out.push_back({peer, weight(self_degree, graph_->out_degree(peer))});
    return local;
  }

  // Some closed forms visit every eigenvalue, and the validation of a run asks once for each peer.
  TopologyProperties properties() const override {
    std::call_once(has_properties_, [this] { properties_ = compute_properties(); });
    return properties_;
  }

 private:
  Neighbourhood equal_shares_of_receivers(PeerId self) const {
    Neighbourhood local;
    local.self_weight = share_of_receiver(self);
    std::vector<PeerId> peers;
    graph_->senders(self, &peers);
    for (const PeerId peer : peers) local.in.push_back({peer, local.self_weight});
    graph_->receivers(self, &peers);
    for (const PeerId peer : peers) local.out.push_back({peer, share_of_receiver(peer)});
    return local;
  }
  double share_of_receiver(PeerId peer) const {
    return 1.0 / static_cast<double>(1 + graph_->in_degree(peer));
  }

  TopologyProperties compute_properties() const {
    double w = 0;
    switch (rule_) {
      case WeightRule::standard:
      case WeightRule::metropolis:
      case WeightRule::lazy:
        if (!has_equal_standard_weights()) return structure();
        w = 1.0 / static_cast<double>(1 + graph_->max_degree());
        if (rule_ == WeightRule::lazy) w /= 2;
        break;
      case WeightRule::uniform:
      case WeightRule::row_stochastic:
      case WeightRule::column_stochastic:
        if (!graph_->regular()) return structure();
        w = 1.0 / static_cast<double>(1 + graph_->max_degree());
        break;
      case WeightRule::max_degree:
      case WeightRule::best_constant:
      case WeightRule::given: w = constant_; break;
    }
    return graph_->properties(w);
  }

  bool has_equal_standard_weights() const {
    return graph_->directed() ? graph_->regular() : graph_->edges_reach_max_degree();
  }

  // Returns true if weights depend only on the sender's degree, as with uniform weights and directed graphs.
  bool uses_sender_degree() const {
    return rule_ == WeightRule::uniform || rule_ == WeightRule::column_stochastic ||
           (graph_->directed() && (rule_ == WeightRule::standard || rule_ == WeightRule::lazy));
  }
  double self_weight(std::size_t self_degree) const {
    const double keep = 1.0 / static_cast<double>(1 + self_degree);
    return rule_ == WeightRule::lazy ? (1 + keep) / 2 : keep;
  }
  double weight(std::size_t sender_degree, std::size_t receiver_degree) const {
    switch (rule_) {
      case WeightRule::max_degree:
      case WeightRule::best_constant:
      case WeightRule::given: return constant_;
      default: break;
    }
    const std::size_t degree =
        uses_sender_degree() ? sender_degree : std::max(sender_degree, receiver_degree);
    const double w = 1.0 / static_cast<double>(1 + degree);
    return rule_ == WeightRule::lazy ? w / 2 : w;
  }
  TopologyProperties structure() const {
    TopologyProperties properties;
    if (graph_->regular()) properties.degree = graph_->max_degree();
    return properties;
  }

  std::string name_;
  std::unique_ptr<GraphRule> graph_;
  WeightRule rule_;
  double constant_;
  mutable std::once_flag has_properties_;
  mutable TopologyProperties properties_;
};

}  // namespace

Result<std::unique_ptr<Topology>> apply_weights(std::string name, std::unique_ptr<GraphRule> graph,
                                                WeightRule rule) {
  const bool undirected_only =
      rule == WeightRule::metropolis || rule == WeightRule::max_degree || rule == WeightRule::best_constant;
  if (graph->directed() && undirected_only)
    return fail(Errc::invalid_argument,
                fmt::format("{} weights require an undirected graph, but {} is directed; remove `weights`, "
                            "or make the graph undirected",
                            gossamer::name(rule), name));
  if (rule == WeightRule::given)
    return fail(
        Errc::invalid_argument,
        fmt::format("explicit weights require an edge list of [from, to, weight], but {} is a family; use "
                    "metropolis, uniform, lazy, max-degree or best-constant",
                    name));
  double constant = 0;
  if (rule == WeightRule::max_degree) constant = 1.0 / static_cast<double>(1 + graph->max_degree());
  if (rule == WeightRule::best_constant && graph->peer_count() > 1) {
    auto ends = graph->laplacian();
    if (!ends) {
      GOSSAMER_TRY_ASSIGN(ends, laplacian_extremes(*graph));
    }
    if (!(ends->second > 0))
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "best-constant weights require a connected graph, but {} is disconnected; add edges or use "
              "another rule",
              name));
    constant = 2 / (ends->second + ends->largest);
  }
  return std::make_unique<WeightedGraph>(std::move(name), std::move(graph), rule, constant);
}

Result<> reject_weight_rule(std::string_view family, WeightRule rule, std::string_view reason,
                            std::span<const WeightRule> equivalent) {
  if (rule == WeightRule::standard || std::ranges::count(equivalent, rule) > 0) return {};
  return fail(Errc::invalid_argument, fmt::format("{} defines its own weights ({}); remove weights: {}",
                                                  family, reason, gossamer::name(rule)));
}

}  // namespace gossamer
