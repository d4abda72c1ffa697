#include "gossip/view_schedule.h"

#include <utility>

#include "base/check.h"
#include "topologies/broken_links.h"
#include "topologies/repair.h"
#include "topologies/topology_spec.h"

namespace gossamer {

ViewSchedule::ViewSchedule(const EngineSetup& setup, const MixerTraits& traits, const Topology& topology)
    : self_(setup.self), fragments_(setup.fragments), traits_(traits), topology_(topology) {
  // A repair connects the senders of an absent peer to its receivers. If it has only one of the two, as in a
  // graph from active to passive peers, the graph could fall apart.
  if (traits.two_way_edges && topology.properties().doubly_stochastic != true)
    undirected_ = without_directions(topology);
  push(View::first(setup.peers));
}

void ViewSchedule::start_with(const View& view) {
  GOSSAMER_CHECK(views_.size() == 1, "the first view must be set before any other is installed");
  views_.front() = make_entry(view);
}

void ViewSchedule::push(const View& view) { views_.push_back(make_entry(view)); }

void ViewSchedule::topology_changed() {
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
  if (hop >= views_.front().hops) return {};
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
  std::vector<PeerId> peers = potential_neighbours(graph(views_.back()), self_);
  std::erase_if(peers, [&](PeerId peer) { return !latest().has(peer); });
  return peers;
}

ViewSchedule::Entry ViewSchedule::make_entry(const View& view) const {
  Entry entry{.view = view, .hops = traits_.hops};
  std::vector<bool> absent(view.incarnations.size(), true);
  std::vector<PeerId> members;
  for (PeerId peer = 0; peer < absent.size(); ++peer) {
    if (!view.has(peer)) continue;
    members.push_back(peer);
    absent[peer] = false;
  }
  const bool lacks_members = members.size() < absent.size();
  if (undirected_ && (lacks_members || !view.broken.empty()))
    entry.reduced = repair_topology(*undirected_, absent);
  else if (lacks_members)
    entry.reduced = repair_topology(topology_, absent);
  if (view.broken.empty()) {
    if (entry.reduced) entry.hops = hops_among(members);
    return entry;
  }

  if (traits_.server) {
    entry.routable = view.unreachable(*traits_.server).empty();
    return entry;
  }
  if (traits_.uses_graph) entry.rerouted = remove_links(graph(entry), std::move(absent), view.broken);
  entry.routable = entry.rerouted && spanning_tree(view, members, 1);
  return entry;
}

// A round that passes once through the whole schedule also passes only once through the shorter schedule of
// fewer members. Two survivors of three would otherwise send to each other twice.
std::size_t ViewSchedule::hops_among(std::span<const PeerId> members) const {
  if (traits_.hops != topology_.period() || members.empty()) return traits_.hops;
  const std::unique_ptr<Topology> smaller = topology_.resized(members);
  return smaller ? smaller->period() : traits_.hops;
}

const Topology& ViewSchedule::graph(const Entry& entry) const {
  if (entry.rerouted) return *entry.rerouted;
  if (entry.reduced) return *entry.reduced;
  return topology_;
}

// Each hop uses the next graph of the topology. All fragments of the vector use the same graphs.
Neighbourhood ViewSchedule::edges(const Entry& entry, Round round, std::uint32_t hop) const {
  return graph(entry).at(fragments_.sweep_of(round) * traits_.hops + hop, self_);
}

}  // namespace gossamer
