#include "gossip/view_schedule.h"

#include <utility>

#include "base/check.h"
#include "topologies/broken_links.h"
#include "topologies/repair.h"
#include "topologies/topology_spec.h"

namespace gossamer {

EffectiveGraph::EffectiveGraph(const Topology& topology, const MixerTraits& traits, const View& view)
    : graph_(&topology) {
  std::vector<bool> absent(view.incarnations.size(), true);
  std::vector<PeerId> members;
  for (PeerId peer = 0; peer < absent.size(); ++peer) {
    if (!view.has(peer)) continue;
    members.push_back(peer);
    absent[peer] = false;
  }
  if (members.size() == absent.size() && view.broken.empty()) return;
  // A repair connects the senders of an absent peer to its receivers. If it has only one of the two, as in a
  // graph from active to passive peers, the graph could fall apart.
  if (traits.two_way_edges && topology.properties().doubly_stochastic != true)
    add_layer(without_directions(topology));
  add_layer(repair_topology(*graph_, absent));
  if (view.broken.empty()) return;

  if (traits.server) {
    routable_ = view.unreachable(*traits.server).empty();
    return;
  }
  std::unique_ptr<Topology> rerouted;
  if (traits.uses_graph) rerouted = remove_links(*graph_, std::move(absent), view.broken);
  routable_ = rerouted && spanning_tree(view, members, 1);
  if (rerouted) add_layer(std::move(rerouted));
}

void EffectiveGraph::add_layer(std::unique_ptr<Topology> layer) {
  graph_ = layers_.emplace_back(std::move(layer)).get();
}

ViewSchedule::ViewSchedule(const EngineSetup& setup, const MixerTraits& traits, const Topology& topology)
    : self_(setup.self), fragments_(setup.fragments), traits_(traits), topology_(topology) {
  push(View::first(setup.peers));
}

void ViewSchedule::start_with(const View& view) {
  GOSSAMER_CHECK(views_.size() == 1, "the first view must be set before any other is installed");
  views_.front() = make_entry(view);
}

void ViewSchedule::push(const View& view) { views_.push_back(make_entry(view)); }

void ViewSchedule::schedule_changed(std::uint32_t hops) {
  traits_.hops = hops;
  for (Entry& entry : views_) entry = make_entry(entry.view);
}

bool ViewSchedule::ends_before(Round round) const {
  return views_.size() > 1 && views_[1].view.first_round <= round;
}

std::vector<PeerId> ViewSchedule::pop() {
  std::vector<PeerId> ranks = disconnected(views_[0].view, views_[1].view, self_);
  views_.pop_front();
  return ranks;
}

Neighbourhood ViewSchedule::current_edges(Round round, std::uint32_t hop) const {
  return edges(views_.front(), round, hop);
}

Neighbourhood ViewSchedule::latest_edges(Round round, std::uint32_t hop) const {
  return edges(views_.back(), round, hop);
}

std::vector<PeerId> ViewSchedule::unavailable_peers() const {
  std::vector<PeerId> peers = current().unreachable(self_);
  for (std::size_t later = 1; later < views_.size(); ++later)
    for (const PeerId peer : disconnected(views_[later - 1].view, views_[later].view, self_))
      peers.push_back(peer);
  return peers;
}

std::vector<PeerId> ViewSchedule::neighbours() const {
  std::vector<PeerId> peers = potential_neighbours(views_.back().graph.get(), self_);
  std::erase_if(peers, [&](PeerId peer) { return !latest().has(peer); });
  return peers;
}

// Each hop uses the next graph of the topology. All fragments of the vector use the same graphs.
Neighbourhood ViewSchedule::edges(const Entry& entry, Round round, std::uint32_t hop) const {
  const Topology& graph = entry.graph.get();
  const std::uint32_t hops = used_hops(topology_, graph, traits_.hops);
  // An asynchronous peer also asks for the graphs after its round, so only the unused hops rest.
  if (hop >= hops && hop < traits_.hops) return {};
  return graph.at(fragments_.sweep_of(round) * hops + hop, self_);
}

}  // namespace gossamer
