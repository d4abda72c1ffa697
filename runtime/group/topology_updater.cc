#include "runtime/group/topology_updater.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>

#include "base/random.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/peer_variables.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/group/group.pb.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

bool is_function(const TopologySpec& spec) {
  return std::ranges::count(spec.schedule, kFunctionFamily, &GraphSpec::family) > 0;
}

std::uint64_t hash_of_matrix(const Topology& graph, Round round) {
  std::uint64_t hash = 0;
  for (PeerId peer = 0; peer < graph.peer_count(); ++peer) {
    Neighbourhood row = graph.at(round, peer);
    row.in.push_back({peer, row.self_weight});
    for (const Edge& edge : row.in)
      hash = mix_seed(mix_seed(hash, edge.peer), std::bit_cast<std::uint64_t>(edge.weight));
  }
  return hash;
}

std::string describe_choice(const wire::TopologyChoice& choice) {
  if (choice.fingerprint().empty()) return "an invalid graph";
  return fmt::format("graph {} in round {}", choice.fingerprint(), choice.round());
}

// Returns the run's options with another topology.
Result<ExchangeOptions> with_topology(ExchangeOptions options, const TopologySpec& spec) {
  if (spec.peers != options.topology.peers)
    return fail(Errc::invalid_argument,
                fmt::format("the topology has {} nodes, but the run has {} peers; use one node per peer",
                            spec.peers, options.topology.peers));
  if (is_function(spec))
    return fail(Errc::invalid_argument, "expected a graph; a topology function can only be set when joining");
  if (std::ranges::any_of(spec.members, &PeerSpec::is_placed) &&
      without_private_values(spec).members != without_private_values(options.topology).members)
    return fail(Errc::invalid_argument,
                "the hosts and ports of the peers cannot change during a run; remove them from the topology");
  options.topology = spec;
  return options;
}

}  // namespace

TopologyUpdater::TopologyUpdater(const SessionOptions& options, DataPlane& data, PeerTracker& peers,
                                 Collectives& collectives, CallChecker& calls)
    : options_(options),
      data_(data),
      peers_(peers),
      collectives_(collectives),
      calls_(calls),
      uses_function_(is_function(options.exchange.topology)) {}

Result<> TopologyUpdater::check_mode(std::string_view feature) const {
  if (peers_.is_elastic())
    return fail(Errc::invalid_argument,
                fmt::format("{} is not supported in an elastic run; use membership.mode: fixed", feature));
  if (options_.exchange.synchronization.mode == Synchronization::async)
    return fail(Errc::invalid_argument,
                fmt::format("{} needs rounds that all peers share, but {} is asynchronous; use a synchronous "
                            "algorithm such as d-psgd, or join with a topology function",
                            feature, options_.exchange.algorithm));
  return {};
}

Result<> TopologyUpdater::check_function() const {
  if (!uses_function_) return {};
  if (!options_.topology_function)
    return fail(Errc::invalid_argument,
                "the config has a topology function, which a file cannot contain; pass the function to "
                "join(), or choose another topology");
  return {};
}

Result<std::shared_ptr<const Topology>> TopologyUpdater::evaluate(Round round) {
  GOSSAMER_TRY_ASSIGN(TopologySpec spec, options_.topology_function(round, peers_.size()));
  if (last_graph_ && spec == last_spec_) return last_graph_;
  GOSSAMER_TRY_ASSIGN(const ExchangeOptions options, with_topology(options_.exchange, spec));
  GOSSAMER_TRY_ASSIGN(auto graph, make_topology(spec));
  GOSSAMER_TRY(check_mixing_weights(options, *graph));  // a single round need not be connected
  last_spec_ = std::move(spec);
  last_graph_ = std::move(graph);
  return last_graph_;
}

Result<> TopologyUpdater::prepare_round() {
  if (!uses_function_) return {};
  const std::uint32_t hops = data_.traits().hops;
  const Round first = fragment_schedule(options_.exchange).sweep_of(data_.lock()->next_round()) * hops;
  if (first < next_unprepared_) return {};

  DynamicTopology::Graphs graphs;
  for (Round round = first; round < first + hops; ++round) {
    auto graph = evaluate(round);
    if (!graph) return fail(fmt::format("round {} of the topology function", round), graph.error());
    graphs.push_back(std::move(*graph));
  }
  // An asynchronous peer counts its own rounds and serves any other, so the graphs need not agree.
  if (!data_.traits().asynchronous) {
    for (std::uint32_t hop = 0; hop < hops; ++hop)
      calls_.record_graph(first + hop, hash_of_matrix(*graphs[hop], first + hop));
  }
  next_unprepared_ = first + hops;
  auto guard = data_.lock();
  data_.topology().replace(std::move(graphs), first);
  guard.unlock();
  return calls_.check();
}

Result<Neighbourhood> TopologyUpdater::neighbours(Round round) {
  if (!uses_function_) {
    const auto guard = data_.lock();
    return data_.topology().at(round, peers_.rank());
  }
  const auto graph = evaluate(round);
  if (!graph) return fail(fmt::format("round {} of the topology function", round), graph.error());
  return (*graph)->at(round, peers_.rank());
}

// Mixers that were built for a periodic graph may rely on its edges. The others expect any edge.
bool TopologyUpdater::restarts_mixers() const {
  return find_algorithm(options_.exchange.algorithm)->graph_state_vectors && data_.topology().period() != 0;
}

Result<> TopologyUpdater::check_replaceable() const {
  GOSSAMER_TRY(check_mode("set_topology()"));
  const Algorithm& algorithm = *find_algorithm(options_.exchange.algorithm);
  const auto reject = [&](std::string_view reason) {
    return fail(Errc::invalid_argument,
                fmt::format("cannot use set_topology() with {}: {}", algorithm.name, reason));
  };
  if (!data_.traits().uses_graph) return reject("it does not use the topology; use d-psgd");
  if (algorithm.shape != Shape::any) return reject("it requires a static graph; use d-psgd or sgp");
  if (restarts_mixers() && (algorithm.own_outer_optimizer || options_.exchange.outer.active()))
    return reject("the outer optimizer would start again with the edges; join with a topology function");
  return {};
}

// Builds the graph and registers the neighbours, so that their first messages are not ignored.
Result<std::shared_ptr<const Topology>> TopologyUpdater::connect(const TopologySpec& spec) {
  GOSSAMER_TRY(check_replaceable());
  GOSSAMER_TRY_ASSIGN(const ExchangeOptions options, with_topology(options_.exchange, spec));
  GOSSAMER_TRY(check_exchange(options));
  GOSSAMER_TRY_ASSIGN(std::shared_ptr<const Topology> graph, make_topology(spec));
  if (restarts_mixers() && graph->period() == 0)
    return fail(Errc::invalid_argument,
                fmt::format("{} keeps state for each edge, but {} does not have a fixed set of edges; join "
                            "with that graph, or with a topology function",
                            options.algorithm, graph->name()));
  const auto guard = data_.lock();
  GOSSAMER_TRY(add_neighbours(*graph));
  return graph;
}

// Requires the engine's lock.
Result<> TopologyUpdater::add_neighbours(const Topology& graph) {
  if (peers_.is_elastic()) return {};  // such a run registers all members
  for (const PeerId rank : potential_neighbours(graph, peers_.rank())) {
    const Roster::Entry& peer = peers_.roster().peers[rank];
    GOSSAMER_TRY(data_.add_peer(peer, peer.incarnation));
  }
  return {};
}

void TopologyUpdater::install(std::shared_ptr<const Topology> graph, std::string yaml) {
  uses_function_ = false;
  saved_ = std::move(yaml);
  const auto guard = data_.lock();
  if (restarts_mixers())
    data_.topology().reset(std::move(graph));
  else
    data_.topology().replace({std::move(graph)});
}

Result<> TopologyUpdater::set(const TopologySpec& spec) {
  GOSSAMER_TRY(check_replaceable());
  auto graph = connect(spec);
  std::string yaml;
  wire::TopologyChoice own;
  if (graph) {
    yaml = to_yaml(without_private_values(spec)).value();  // checkpoints contain it
    own.set_fingerprint(fingerprint("topology", yaml).value);
    own.set_round(data_.stats().next_round);
  }

  // Agree before changing anything, so that either all peers switch or none does.
  GOSSAMER_TRY_ASSIGN(const auto choices, collectives_.all_gather_messages(own));
  GOSSAMER_TRY(graph);
  for (PeerId peer = 0; peer < choices.size(); ++peer)
    if (choices[peer].fingerprint() != own.fingerprint() || choices[peer].round() != own.round())
      return fail(Errc::invalid_argument,
                  fmt::format("this peer called set_topology() with {}, but peer {} with {}; all peers must "
                              "pass the same graph after the same step",
                              describe_choice(own), peer, describe_choice(choices[peer])));
  install(std::move(*graph), std::move(yaml));
  return {};
}

Result<> TopologyUpdater::set_initial(std::shared_ptr<const Topology> graph) {
  GOSSAMER_TRY(add_neighbours(*graph));
  data_.topology().reset(std::move(graph));
  return {};
}

Result<> TopologyUpdater::restore(const std::string& saved) {
  if (saved.empty() && !saved_.empty() && restarts_mixers())
    return fail(Errc::invalid_argument,
                "the saved algorithm state belongs to the initial graph; call set_topology() after resuming");
  if (saved.empty()) return {};
  GOSSAMER_TRY_ASSIGN(const TopologySpec spec, parse_topology_yaml(saved, "the saved topology", ""));
  GOSSAMER_TRY_ASSIGN(auto graph, connect(spec));
  install(std::move(graph), saved);
  return {};
}

}  // namespace gossamer
