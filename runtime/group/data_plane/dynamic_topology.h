// The graph that a session's engine and mixers see, which can be replaced between rounds.
//
// The engine copies a round's edges when it opens the round, so rounds in flight are not affected. Unlike
// other topologies, this one is not thread-safe; hold the engine's lock to replace it.
#pragma once

#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include "topologies/topology.h"

namespace gossamer {

class DynamicTopology final : public Topology {
 public:
  using Graphs = std::vector<std::shared_ptr<const Topology>>;

  explicit DynamicTopology(std::shared_ptr<const Topology> initial) : graphs_{std::move(initial)} {}

  // graphs[i] defines round first + i, and the last graph also all other rounds. REQUIRES: at least one
  // graph.
  void replace(Graphs graphs, Round first = 0) {
    graphs_ = std::move(graphs);
    first_ = first;
    replaced_ = true;
  }

  // Continues as if `graph` had been the initial one. The mixers must then be built again.
  void reset(std::shared_ptr<const Topology> graph) {
    graphs_ = {std::move(graph)};
    first_ = 0;
    replaced_ = false;
  }

  std::string_view name() const override { return graphs_.back()->name(); }
  std::size_t peer_count() const override { return graphs_.back()->peer_count(); }
  std::size_t period() const override { return replaced_ ? 0 : graphs_.back()->period(); }
  Neighbourhood at(Round round, PeerId self) const override {
    return graphs_[std::min<Round>(round - first_, graphs_.size() - 1)]->at(round, self);
  }
  TopologyProperties properties() const override {
    return replaced_ ? TopologyProperties() : graphs_.back()->properties();
  }
  std::unique_ptr<Topology> resized(std::span<const PeerId> live) const override {
    return replaced_ ? nullptr : graphs_.back()->resized(live);
  }
  const Topology* without_spare_ranks() const override {
    return replaced_ ? nullptr : graphs_.back()->without_spare_ranks();
  }

 private:
  Graphs graphs_;
  Round first_ = 0;
  bool replaced_ = false;
};

}  // namespace gossamer
