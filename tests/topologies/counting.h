// A Topology wrapper that counts calls to at() and the edges returned.
#pragma once

#include <cstddef>
#include <memory>
#include <string_view>
#include <utility>

#include "topologies/topology.h"

namespace gossamer {

class CountingTopology final : public Topology {
 public:
  explicit CountingTopology(std::unique_ptr<Topology> inner) : inner_(std::move(inner)) {}
  std::string_view name() const override { return inner_->name(); }
  std::size_t peer_count() const override { return inner_->peer_count(); }
  std::size_t period() const override { return inner_->period(); }
  Neighbourhood at(Round round, PeerId self) const override {
    ++calls;
    auto local = inner_->at(round, self);
    edges += local.in.size();
    return local;
  }
  TopologyProperties properties() const override { return inner_->properties(); }

  mutable std::size_t calls = 0, edges = 0;

 private:
  std::unique_ptr<Topology> inner_;
};

}  // namespace gossamer
