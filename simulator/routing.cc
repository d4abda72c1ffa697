#include "simulator/routing.h"

#include <algorithm>
#include <array>
#include <boost/graph/adjacency_list.hpp>
#include <boost/graph/dijkstra_shortest_paths_no_color_map.hpp>
#include <limits>

namespace gossamer::sim {

Duration Route::mean_latency() const {
  Duration sum{};
  for (const Delay& latency : latencies) sum += latency.mean();
  return sum;
}

Duration Route::draw_latency(Random& random) const {
  Duration sum{};
  for (const Delay& latency : latencies) sum += latency.draw(random);
  return sum;
}

Router::Router(const NetworkOptions& network, std::size_t peers)
    : network_(network), uplinks_(peers), predecessors_(peers) {
  for (const auto* groups : {&network.racks, &network.pods})
    for (const RackOptions& group : *groups) {
      for (const PeerId peer : group.peers) uplinks_[peer].push_back(shared_bandwidths_.size());
      shared_bandwidths_.insert(shared_bandwidths_.end(), 2, group.uplink);  // outgoing, then incoming
    }
  for (const LinkOptions& link : network.links) {
    const auto add = [&](PeerId from, PeerId to) {
      if (!network.routed) {
        overrides_[{from, to}] = &link;
        return;
      }
      hops_[{from, to}] = {link.latency.value_or(network.latency), link.loss, shared_bandwidths_.size()};
      shared_bandwidths_.push_back(link.bandwidth.value_or(network.bandwidth));
    };
    add(link.from, link.to);
    if (link.both_ways) add(link.to, link.from);
  }
}

Route Router::switched_route(PeerId from, PeerId to) const {
  LinkOptions link;
  if (const auto found = overrides_.find({from, to}); found != overrides_.end()) link = *found->second;
  const std::size_t rack = network_.rack_of(from);
  if (!link.latency && rack < network_.racks.size() && rack != network_.rack_of(to))
    link.latency = network_.racks[rack].latency;
  Route route{.latencies = {link.latency.value_or(network_.latency)},
              .bandwidth = link.bandwidth.value_or(network_.bandwidth),
              .loss = link.loss};
  // Traffic climbs to the lowest common switch and descends from there.
  const std::vector<std::size_t>& up = uplinks_[from];
  const std::vector<std::size_t>& down = uplinks_[to];
  for (const std::size_t uplink : up)
    if (!std::ranges::binary_search(down, uplink)) route.shared.push_back(uplink);
  for (auto uplink = down.rbegin(); uplink != down.rend(); ++uplink)
    if (!std::ranges::binary_search(up, *uplink)) route.shared.push_back(*uplink + 1);
  return route;
}

// Returns each peer's predecessor on its path from `source`. An unreachable peer is its own predecessor.
const std::vector<PeerId>& Router::shortest_path_tree(PeerId source) {
  std::vector<PeerId>& tree = predecessors_[source];
  if (!tree.empty()) return tree;
  boost::adjacency_list<boost::vecS, boost::vecS, boost::directedS, boost::no_property,
                        boost::property<boost::edge_weight_t, double>>
      graph(predecessors_.size());
  // One extra tick per hop breaks ties in favour of fewer hops.
  for (const auto& [ends, hop] : hops_)
    boost::add_edge(ends.first, ends.second, static_cast<double>(hop.latency.mean().count()) + 1, graph);
  tree.resize(predecessors_.size());
  boost::dijkstra_shortest_paths_no_color_map(graph, source, boost::predecessor_map(tree.data()));
  return tree;
}

std::optional<Route> Router::route(PeerId from, PeerId to) {
  std::optional<Route> found =
      network_.routed && from != to ? routed_route(from, to) : switched_route(from, to);
  if (!found) return found;
  found->sender_nic = network_.nic_of(from);
  found->receiver_nic = network_.nic_of(to);
  return found;
}

std::optional<Route> Router::routed_route(PeerId from, PeerId to) {
  const bool direct = hops_.contains({from, to});
  Route route;
  for (PeerId peer = to; peer != from;) {
    const PeerId previous = direct ? from : shortest_path_tree(from)[peer];
    if (previous == peer) return std::nullopt;
    const Hop& hop = hops_.at({previous, peer});
    route.latencies.push_back(hop.latency);
    route.shared.push_back(hop.shared);
    if (hop.loss) route.loss = 1 - (1 - route.loss.value_or(0)) * (1 - *hop.loss);
    peer = previous;
  }
  std::ranges::reverse(route.shared);
  return route;
}

Route Router::longest_route() {
  Route longest{.sender_nic = network_.nic_of(0)};
  for (PeerId peer = 1; peer < uplinks_.size(); ++peer)
    if (auto found = route(0, peer); found && found->mean_latency() >= longest.mean_latency())
      longest = *std::move(found);
  return longest;
}

double Router::throughput(const Route& route, std::span<const std::size_t> users) const {
  double lowest = std::numeric_limits<double>::infinity();
  const auto limit_to = [&](double bandwidth) {
    if (bandwidth > 0) lowest = std::min(lowest, bandwidth);
  };
  limit_to(route.bandwidth);
  limit_to(route.sender_nic);
  limit_to(route.receiver_nic);
  for (const std::size_t link : route.shared)
    limit_to(shared_bandwidths_[link] / (users.empty() ? 1 : static_cast<double>(users[link])));
  return lowest;
}

NetworkTimes network_times(const NetworkOptions& network, std::size_t peers, double payload_bytes) {
  const auto transmit = [&](double bandwidth) { return bandwidth > 0 ? payload_bytes / bandwidth : 0; };
  NetworkTimes times{.peers = peers,
                     .nic = network.nics.empty() ? transmit(network.nic_bandwidth) : 0,
                     .payload_bytes = payload_bytes,
                     .per_message = seconds(network.per_message)};
  times.compute.assign(peers, seconds(network.compute.mean()));
  for (const auto& straggler : network.stragglers) times.compute[straggler.peer] *= straggler.factor;
  Router router(network, peers);
  for (const double bandwidth : router.shared_bandwidths()) times.shared.push_back(transmit(bandwidth));
  // NICs that differ count as shared links, with one for each direction.
  const std::size_t first_nic = times.shared.size();
  for (PeerId peer = 0; peer < peers && !network.nics.empty(); ++peer)
    times.shared.insert(times.shared.end(), 2, transmit(network.nic_of(peer)));
  for (PeerId from = 0; from < peers; ++from) {
    times.rack.push_back(network.rack_of(from));
    for (PeerId to = 0; to < peers; ++to) {
      Route route = router.route(from, to).value();
      times.latency.push_back(seconds(route.mean_latency()));
      times.link.push_back(transmit(route.bandwidth));
      if (!network.nics.empty() && from != to)
        route.shared.append_range(std::array{first_nic + 2 * from, first_nic + 2 * to + 1});
      times.route.push_back(std::move(route.shared));
    }
  }
  return times;
}

}  // namespace gossamer::sim
