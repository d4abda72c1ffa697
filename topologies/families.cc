#include "topologies/family.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <iterator>
#include <numeric>

#include "base/nearest.h"
#include "base/text.h"
#include "topologies/explicit_graph.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"
#include "topologies/matcha.h"

namespace gossamer {
namespace {

// Names appear in many reports, and a topology file must not drive the terminal through them.
Result<> check_printable_name(const std::string& name) {
  const std::string escaped = escape_controls(name);
  if (escaped == name) return {};
  return fail(Errc::invalid_argument,
              fmt::format("the name {} has control characters; remove them", escaped));
}

// Cycles through a list of graphs.
class Schedule final : public Topology {
 public:
  Schedule(std::vector<std::unique_ptr<Topology>> graphs, const std::vector<std::size_t>& rounds)
      : graphs_(std::move(graphs)) {
    std::partial_sum(rounds.begin(), rounds.end(), std::back_inserter(ends_));
  }
  std::string_view name() const override { return "schedule"; }
  std::size_t peer_count() const override { return graphs_.front()->peer_count(); }
  std::size_t period() const override {
    const bool repeats =
        std::all_of(graphs_.begin(), graphs_.end(), [](const auto& graph) { return graph->period() != 0; });
    return repeats ? ends_.back() : 0;
  }
  Neighbourhood at(Round round, PeerId self) const override {
    const std::size_t position = round % ends_.back();
    const auto end = std::upper_bound(ends_.begin(), ends_.end(), position);
    const auto which = static_cast<std::size_t>(end - ends_.begin());
    const std::size_t start = which == 0 ? 0 : ends_[which - 1];
    // An aperiodic graph continues from where the previous cycle stopped.
    const Round before = graphs_[which]->period() ? 0 : round / ends_.back() * (ends_[which] - start);
    return graphs_[which]->at(before + position - start, self);
  }

 private:
  std::vector<std::unique_ptr<Topology>> graphs_;
  std::vector<std::size_t> ends_;  // first round after each graph
};

// Adds what a spec says besides the edges: the name, and the graph without the spare ranks, which may be
// null.
class Annotated final : public Topology {
 public:
  Annotated(std::string name, std::unique_ptr<Topology> graph, std::unique_ptr<Topology> regular)
      : name_(std::move(name)), graph_(std::move(graph)), regular_(std::move(regular)) {}
  std::string_view name() const override { return name_.empty() ? graph_->name() : name_; }
  std::string_view family() const override { return graph_->family(); }
  std::size_t peer_count() const override { return graph_->peer_count(); }
  std::size_t period() const override { return graph_->period(); }
  Neighbourhood at(Round round, PeerId self) const override { return graph_->at(round, self); }
  TopologyProperties properties() const override { return graph_->properties(); }
  std::unique_ptr<Topology> resized(std::span<const PeerId> live) const override {
    return graph_->resized(live);
  }
  const Topology* without_spare_ranks() const override { return regular_.get(); }

 private:
  std::string name_;
  std::unique_ptr<Topology> graph_;
  std::unique_ptr<Topology> regular_;
};

// Returns the graph that the run would have without its spare ranks, given the `whole` one. Returns null if
// the spec has no such ranks, or fits no other size, as with an edge list.
std::unique_ptr<Topology> graph_of_regular_ranks(const TopologySpec& spec, const Topology& whole) {
  const std::size_t count = spec.regular_peers();
  const auto lists_edges = [](const GraphSpec& graph) { return graph.family.empty(); };
  if (count == spec.peers || std::ranges::any_of(spec.schedule, lists_edges)) return nullptr;
  std::vector<PeerId> ranks(count);
  std::iota(ranks.begin(), ranks.end(), PeerId{0});
  if (auto resized = whole.resized(ranks)) return resized;  // keeps the order of the peers
  TopologySpec smaller = spec;
  smaller.peers = count;
  smaller.members.clear();
  auto graph = make_topology(smaller);
  return graph ? std::move(*graph) : nullptr;
}

Result<std::unique_ptr<Topology>> make_graph(const TopologySpec& spec, const GraphSpec& graph,
                                             std::size_t position) {
  if (graph.matcha != 0) {
    if (!(graph.matcha > 0 && graph.matcha <= 1))
      return fail(Errc::invalid_argument,
                  fmt::format("matcha is the fraction of active edges and must be in (0, 1], but is {}",
                              graph.matcha));
    GOSSAMER_TRY(reject_weight_rule("matcha", spec.weights, "optimized for the active edges"));
    GraphSpec plain = graph;
    plain.matcha = 0;
    GOSSAMER_TRY_ASSIGN(const auto all, make_graph(spec, plain, position));
    return make_matcha(*all, graph.matcha, spec.seed, position);
  }
  if (graph.family.empty())
    return make_explicit("custom graph", graph, spec.peers, spec.weights, spec.members);
  if (!graph.edges.empty())
    return fail(Errc::invalid_argument,
                fmt::format("a graph must have either a family ({}) or an edge list, not both; remove one",
                            graph.family));
  const Family* family = find_family(graph.family);
  if (family == nullptr) {
    std::vector<std::string> known;
    for (const Family& other : families()) known.emplace_back(other.name);
    return fail(Errc::invalid_argument,
                fmt::format("unknown topology family {}; {}", graph.family, suggestion(graph.family, known)));
  }
  GOSSAMER_TRY(check_options(*family, graph.options));
  return family->make({spec.peers, &graph.options, spec.weights, spec.seed, position});
}

class FunctionPlaceholder final : public Topology {
 public:
  explicit FunctionPlaceholder(std::size_t peers) : peers_(peers) {}
  std::string_view name() const override { return kFunctionFamily; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return 0; }
  Neighbourhood at(Round, PeerId) const override { return {}; }

 private:
  std::size_t peers_;
};

Result<std::unique_ptr<Topology>> make_function_placeholder(const FamilyRequest& request) {
  GOSSAMER_TRY(reject_weight_rule(kFunctionFamily, request.weights, "part of the graphs that it returns"));
  return std::make_unique<FunctionPlaceholder>(request.peers);
}

constexpr std::pair<WeightRule, std::string_view> kRules[] = {
    {WeightRule::standard, "standard"},
    {WeightRule::metropolis, "metropolis"},
    {WeightRule::uniform, "uniform"},
    {WeightRule::max_degree, "max-degree"},
    {WeightRule::lazy, "lazy"},
    {WeightRule::best_constant, "best-constant"},
    {WeightRule::row_stochastic, "row-stochastic"},
    {WeightRule::column_stochastic, "column-stochastic"},
    {WeightRule::given, "explicit"},
};

}  // namespace

std::string_view name(WeightRule rule) {
  for (const auto& [value, text] : kRules)
    if (value == rule) return text;
  return "unknown";
}

std::optional<WeightRule> weight_rule(std::string_view name) {
  for (const auto& [value, text] : kRules)
    if (text == name) return value;
  return std::nullopt;
}

std::string default_peer_name(PeerId rank) { return fmt::format("peer-{}", rank); }

std::string peer_label(std::span<const PeerSpec> members, PeerId rank) {
  if (rank >= members.size()) return std::to_string(rank);
  const std::string& given = members[rank].name;
  return given.empty() || given == default_peer_name(rank) ? std::to_string(rank) : given;
}

std::span<const Family> families() {
  static const std::vector<Family> all = {
      ring_family(),
      path_family(),
      star_family(),
      complete_family(),
      empty_family(),
      torus_family(),
      hypercube_family(),
      circulant_family(),
      static_exponential_family(),
      one_peer_exponential_family(),
      one_peer_hypercube_family(),
      matchings_family(),
      base_family(),
      random_regular_family(),
      erdos_renyi_family(),
      small_world_family(),
      geometric_family(),
      equistatic_family(),
      binary_tree_family(),
      random_matching_family(),
      random_groups_family(),
      random_ring_family(),
      equidyn_family(),
      epidemic_family(),
      epidemic_local_family(),
      grid_groups_family(),
  };
  return all;
}

bool uses_seed(const TopologySpec& spec) {
  return std::ranges::any_of(spec.schedule, [](const GraphSpec& graph) {
    const Family* family = find_family(graph.family);
    return graph.matcha != 0 || (family != nullptr && family->random);
  });
}

const Family* find_family(std::string_view name) {
  static const Family function{
      .name = kFunctionFamily, .make = make_function_placeholder, .own_weights = true};
  if (name == function.name) return &function;
  for (const auto& family : families())
    if (family.name == name) return &family;
  return nullptr;
}

double FamilyRequest::number(std::string_view key, double fallback) const {
  const auto found = options->find(key);
  return found == options->end() || found->second.empty() ? fallback : found->second.front();
}

TopologyProperties exact_schedule_properties(const Topology& topology, std::string_view source) {
  TopologyProperties properties;
  if (topology.peer_count() < 2) return properties;
  properties.connected = properties.doubly_stochastic = properties.symmetric = true;
  properties.beta = properties.second_modulus = 0;
  properties.exact_after = topology.period();
  if (topology.period() == 1) properties.lambda_min = 0;  // W is the exact averaging matrix
  properties.source = source;
  return properties;
}

Result<> check_options(const Family& family, const FamilyOptions& options) {
  for (const auto& [key, values] : options) {
    const auto option = std::ranges::find(family.options, std::string_view(key), &FamilyOption::key);
    if (option == family.options.end()) {
      std::vector<std::string> known;
      for (const FamilyOption& other : family.options) known.emplace_back(other.key);
      return fail(Errc::invalid_argument,
                  fmt::format("{} has no option {}; {}", family.name, key,
                              known.empty() ? "this family takes no options" : suggestion(key, known)));
    }
    if (values.empty() || (values.size() > 1 && option->kind != FamilyOption::Kind::counts))
      return fail(Errc::invalid_argument,
                  fmt::format("{}: {} takes one value, not {}", family.name, key, values.size()));
    for (const double value : values) {
      const bool valid_type = option->kind == FamilyOption::Kind::real || value == std::floor(value);
      if (!(value >= option->min && value <= option->max) || !valid_type)
        return fail(Errc::invalid_argument,
                    fmt::format("{}: {} is {}, but must be {} from {} to {}", family.name, key, value,
                                option->kind == FamilyOption::Kind::real ? "a number" : "an integer",
                                option->min, option->max));
    }
  }
  return {};
}

TopologySpec family_spec(std::string family, std::size_t peers, FamilyOptions options) {
  TopologySpec spec;
  spec.peers = peers;
  spec.schedule.resize(1);
  spec.schedule[0].family = std::move(family);
  spec.schedule[0].options = std::move(options);
  return spec;
}

Result<std::unique_ptr<Topology>> make_topology(const TopologySpec& spec) {
  constexpr std::size_t kMaxPeers = std::size_t{1} << 31;
  if (spec.peers == 0 || spec.peers > kMaxPeers)
    return fail(Errc::invalid_argument,
                fmt::format("a topology must have 1 to {} peers, not {}; set peers", kMaxPeers, spec.peers));
  if (!spec.members.empty() && spec.members.size() != spec.peers)
    return fail(Errc::invalid_argument,
                fmt::format("the topology lists {} names for {} peers; name all or none", spec.members.size(),
                            spec.peers));
  if (spec.schedule.empty())
    return fail(Errc::invalid_argument, "a topology needs a graph; set family, edges or schedule");
  GOSSAMER_TRY(check_printable_name(spec.name));
  for (const PeerSpec& peer : spec.members) GOSSAMER_TRY(check_printable_name(peer.name));
  const auto annotated = [&](std::unique_ptr<Topology> graph) -> std::unique_ptr<Topology> {
    std::unique_ptr<Topology> regular = graph_of_regular_ranks(spec, *graph);
    if (spec.name.empty() && !regular) return graph;
    return std::make_unique<Annotated>(spec.name, std::move(graph), std::move(regular));
  };
  std::vector<std::unique_ptr<Topology>> graphs;
  std::vector<std::size_t> rounds;
  for (std::size_t i = 0; i < spec.schedule.size(); ++i) {
    auto graph = make_graph(spec, spec.schedule[i], i);
    if (!graph && spec.schedule.size() == 1) return graph;
    if (!graph) return fail(fmt::format("graph {} of the schedule", i + 1), graph.error());
    const std::size_t period = (*graph)->period();
    const std::size_t duration = spec.schedule[i].rounds == 0 ? period : spec.schedule[i].rounds;
    if (spec.schedule.size() == 1 && (duration == period || period == 0)) return annotated(std::move(*graph));
    rounds.push_back(std::max<std::size_t>(duration, 1));
    graphs.push_back(std::move(*graph));
  }
  return annotated(std::make_unique<Schedule>(std::move(graphs), rounds));
}

std::vector<PeerId> potential_neighbours(const Topology& topology, PeerId self) {
  std::vector<PeerId> neighbours;
  if (topology.period() == 0)
    for (PeerId peer = 0; peer < topology.peer_count(); ++peer)
      if (peer != self) neighbours.push_back(peer);
  const auto merge = [&](const std::vector<Edge>& edges) {
    for (const Edge& edge : edges) neighbours.push_back(edge.peer);
    std::inplace_merge(neighbours.begin(), neighbours.end() - std::ssize(edges), neighbours.end());
    neighbours.erase(std::unique(neighbours.begin(), neighbours.end()), neighbours.end());
  };
  for (Round round = 0; round < topology.period(); ++round) {
    const Neighbourhood local = topology.at(round, self);
    merge(local.in);
    merge(local.out);
  }
  return neighbours;
}

std::vector<PeerId> first_neighbours(const Topology& topology, PeerId self) {
  const Topology* const regular = topology.without_spare_ranks();
  return potential_neighbours(regular && self < regular->peer_count() ? *regular : topology, self);
}

}  // namespace gossamer
