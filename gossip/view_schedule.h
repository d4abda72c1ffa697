// Tells a peer who its neighbours are in each round, while members leave, join or lose their links.
//
// A view (view.h) lists the members and broken links from a given round on. It may be installed before this
// peer reaches that round, so the schedule is a queue. Its front is the *current* view, in which rounds are
// being opened, and its back is the *latest* one. For each view, the run's topology is repaired so that it
// connects the members without the broken links.
//
//   schedule.push(view);                                   // when the members have agreed on a view
//   while (schedule.ends_before(round)) schedule.pop();    // before opening a round
//   Neighbourhood edges = schedule.current_edges(round, hop);
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <vector>

#include "gossip/engine_setup.h"
#include "gossip/mixer.h"
#include "gossip/view.h"
#include "topologies/topology.h"

namespace gossamer {

// The graph on which the members of a view mix: the run's topology without absent ranks and broken links.
class EffectiveGraph {
 public:
  // `topology` must outlive this object.
  EffectiveGraph(const Topology& topology, const MixerTraits& traits, const View& view);

  // Still has the broken links if the algorithm does not use the graph, or if they cannot be avoided.
  const Topology& get() const { return *graph_; }
  // Whether the algorithm and the collectives can do without the broken links.
  bool routable() const { return routable_; }

 private:
  void add_layer(std::unique_ptr<Topology> layer);

  const Topology* graph_;
  std::vector<std::unique_ptr<Topology>> layers_;  // each refers to the previous one
  bool routable_ = true;
};

class ViewSchedule {
 public:
  // Starts with the view that contains all ranks. `setup` and `topology` must outlive this object.
  ViewSchedule(const EngineSetup& setup, const MixerTraits& traits, const Topology& topology);

  // Replaces the initial view, for a peer that joins a run. REQUIRES: no other view is queued.
  void start_with(const View& view);
  // Makes `view` the latest view.
  void push(const View& view);
  // Repairs the graph of each view again, after the topology or the hops of a round have changed.
  void schedule_changed(std::uint32_t hops);
  // Whether `round` belongs to a later view than the current one.
  bool ends_before(Round round) const;
  // Switches to the next view, which must exist. Returns the ranks that left, joined, restarted or became
  // unreachable.
  std::vector<PeerId> pop();

  const View& current() const { return views_.front().view; }
  const View& latest() const { return views_.back().view; }
  // The graph of the current view's members. It is valid until that view is popped.
  const Topology& current_graph() const { return views_.front().graph.get(); }

  // This peer's edges in one hop of a round.
  Neighbourhood current_edges(Round round, std::uint32_t hop) const;
  // Its edges in the latest view. `hop` may exceed those of a round, to look at the following graphs.
  Neighbourhood latest_edges(Round round, std::uint32_t hop) const;
  // The peers that a new round must leave out even if current_edges() lists them, because they are
  // unreachable or a queued view disconnects them. A rank may appear twice.
  std::vector<PeerId> unavailable_peers() const;

  // All members that this peer may have an edge to in the latest view.
  std::vector<PeerId> neighbours() const;
  // Whether the algorithm and the collectives can do without the broken links of the latest view.
  bool routable() const { return views_.back().graph.routable(); }

 private:
  struct Entry {
    View view;
    EffectiveGraph graph;
  };

  Entry make_entry(const View& view) const { return {view, {topology_, traits_, view}}; }
  Neighbourhood edges(const Entry& entry, Round round, std::uint32_t hop) const;

  const PeerId self_;
  const FragmentSchedule& fragments_;
  MixerTraits traits_;
  const Topology& topology_;
  std::deque<Entry> views_;  // never empty
};

}  // namespace gossamer
