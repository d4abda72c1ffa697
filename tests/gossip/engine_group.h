// Engines on one thread, over a loopback fabric and a manual clock. The test decides which engine is stepped
// next.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <limits>
#include <memory>
#include <numeric>
#include <optional>
#include <random>
#include <string>
#include <vector>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/chunked_mixer.h"
#include "gossip/engine.h"
#include "gossip/outer_optimizer.h"
#include "kernels/buffer.h"
#include "kernels/device/codecs.h"
#include "tests/transports/channel_fixture.h"
#include "topologies/topology_spec.h"

namespace gossamer::testing_support {

using testing::ChannelWorld;
using testing::HookedFabric;
using testing::Node;

// An aperiodic schedule with a new random matching in every round.
class RandomMatching final : public Topology {
 public:
  explicit RandomMatching(std::size_t peers) : peers_(peers) {}
  std::string_view name() const override { return "random-matching"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return 0; }
  Neighbourhood at(Round round, PeerId self) const override {
    std::mt19937_64 random(round + 1);
    std::vector<PeerId> order(peers_);
    std::iota(order.begin(), order.end(), PeerId{0});
    std::shuffle(order.begin(), order.end(), random);
    const auto position =
        static_cast<std::size_t>(std::find(order.begin(), order.end(), self) - order.begin());
    if ((position ^ 1) >= peers_) return {};
    const std::vector<Edge> edges = {{order[position ^ 1], 0.5}};
    return {0.5, edges, edges};
  }

 private:
  std::size_t peers_;
};

inline std::unique_ptr<Topology> graph(const std::string& family, std::size_t peers) {
  if (family == "random-matching") return std::make_unique<RandomMatching>(peers);
  auto topology = make_topology(family_spec(family, peers));
  EXPECT_TRUE(topology) << topology.error().message;
  return std::move(*topology);
}

struct EngineGroupOptions {
  std::string algorithm = "d-psgd";
  std::size_t dimension = 16;
  std::optional<Layout> layout;  // must have `dimension` elements; defaults to one flat tensor
  std::size_t max_open_rounds = 1;
  std::uint32_t window = 2;
  std::size_t backup_workers = 0, max_lag = 0;
  CompressionOptions compression;
  std::uint64_t seed = 1;
  Duration round_timeout = std::chrono::seconds(60);
  bool trainer_waits = false;
  std::size_t zero_copy_min_bytes = kZeroCopyDisabled;
  std::size_t send_buffers_max = ChannelsSetup{}.send_buffers_max;
  bool elastic = false;
  std::size_t rank = 1, power_iterations = 1;  // power-gossip
  OuterOptions outer = {};
  bool bf16_replicas = false;
  std::size_t chunk = 0;  // elements per chunk; 0 does not split the model
  // Location of vectors and payloads: the host, or `memory.device` with one stream per peer.
  testing::PayloadMemory memory;
  std::function<std::unique_ptr<DeviceStream>()> make_stream;
};

// Peers with random models that only gossip changes.
class EngineGroup {
 public:
  struct Peer {
    std::unique_ptr<Stream> stream;
    Node node;
    HookedFabric* hooks = nullptr;
    std::unique_ptr<Mixer> mixer;
    std::unique_ptr<Engine> engine;
    std::vector<float> model;       // host storage
    Buffer<float> model_on_device;  // device storage
    std::span<float> at;            // whichever of the two is in use

    std::vector<float> values() const {
      const OnHost<float> copy(stream.get(), at);
      return {copy.span().begin(), copy.span().end()};
    }
  };

  EngineGroup(const Topology& topology, const EngineGroupOptions& options)
      : topology_(topology),
        options_(options),
        layout_(options.layout.value_or(Layout::flat(options.dimension))),
        compressor_(options.make_stream ? make_device_compressor(options.compression).value()
                                        : make_compressor(options.compression).value()),
        world_(options.memory) {
    const std::size_t n = topology.peer_count();
    for (PeerId id = 0; id < n; ++id) {
      Peer& peer = *peers_.emplace_back(std::make_unique<Peer>());
      peer.stream = options.make_stream ? options.make_stream() : std::make_unique<Stream>();
      const MixerSetup setup{.self = id,
                             .peers = n,
                             .layout = &layout_,
                             .topology = &topology,
                             .compressor = compressor_.get(),
                             .stream = peer.stream.get(),
                             .options = {{"step_size", 0.3},
                                         {"replica_dtype", options.bf16_replicas ? "bf16" : "fp32"},
                                         {"rank", static_cast<double>(options.rank)},
                                         {"power_iterations", static_cast<double>(options.power_iterations)},
                                         {"clip", std::numeric_limits<double>::infinity()},
                                         {"bound", 16.0}},
                             .elastic = options.elastic,
                             .max_open_rounds = options.max_open_rounds,
                             .backup_workers = options.backup_workers,
                             .seed = options.seed,
                             .outer = options.outer};
      std::vector<Bucket> chunks;
      const std::size_t stride = options.chunk > 0 ? options.chunk : layout_.size();
      for (std::size_t at = 0; at < layout_.size(); at += stride)
        chunks.push_back({at, layout_.slice(at, std::min(stride, layout_.size() - at))});
      const auto make = [&](const Bucket& chunk) {
        MixerSetup chunk_setup = setup;
        chunk_setup.layout = &chunk.layout;
        auto mixer = make_mixer(options.algorithm, chunk_setup);
        EXPECT_TRUE(mixer) << mixer.error().message;
        if (options.outer.active() && !find_algorithm(options.algorithm)->own_outer_optimizer) {
          chunk_setup.trainer_waits = true;
          *mixer = with_outer_optimizer(std::move(*mixer), chunk_setup);
        }
        return mixer;
      };
      peer.mixer = make_chunked_mixer(std::move(chunks), make).value();
      peer.node =
          world_.make({.self = id,
                       .peers = n,
                       .run = 7,
                       .payload_size_max = std::max(peer.mixer->payload_capacity(), Engine::kPayloadSizeMin),
                       .window = options.window,
                       .send_buffers_max = options.send_buffers_max,
                       .zero_copy_min_bytes = options.zero_copy_min_bytes},
                      [&](std::unique_ptr<Fabric> inner) {
                        auto made = std::make_unique<HookedFabric>(std::move(inner));
                        peer.hooks = made.get();
                        return made;
                      });
      peer.engine = std::make_unique<Engine>(
          EngineSetup{
              .self = id,
              .peers = n,
              .vector_size = options.dimension,
              .max_open_rounds = options.max_open_rounds,
              .backup_workers = options.backup_workers,
              .max_lag = options.max_lag,
              .trainer_waits = options.trainer_waits,
              .max_active_chunks = options.chunk > 0 ? options.window : EngineSetup{}.max_active_chunks,
              .round_timeout = options.round_timeout,
              .elastic = options.elastic},
          world_.clock, topology_, *peer.mixer, *peer.node.transport, *peer.stream);
      peer.model.resize(options.dimension);
      Random random(options.seed, Purpose::test, id);
      for (float& value : peer.model) value = static_cast<float>(random.normal());
      peer.at = peer.model;
      if (options.make_stream) {
        peer.model_on_device = Buffer<float>(peer.stream.get(), options.dimension);
        peer.at = peer.model_on_device.span();
        static_cast<DeviceStream&>(*peer.stream)
            .upload(peer.model.data(), peer.at.data(), peer.at.size_bytes());
      }
    }
    for (auto& a : peers_)
      for (auto& b : peers_)
        if (a != b) ChannelWorld::introduce(a->node, b->node);
  }

  std::size_t size() const { return peers_.size(); }
  Peer& operator[](PeerId id) { return *peers_[id]; }
  ManualClock& clock() { return world_.clock; }

  // Steps a peer, applies its correction, and opens its next round if that is allowed, up to `rounds` rounds.
  void advance_peer(PeerId id, Round rounds) {
    Peer& peer = *peers_[id];
    const auto stepped = peer.engine->step();
    ASSERT_TRUE(stepped) << "peer " << id << ": " << stepped.error().message;
    peer.engine->apply(peer.at);
    if (peer.engine->can_publish() && peer.engine->next_round() < rounds) peer.engine->publish(peer.at, 0);
  }

  // Steps all peers in random order until each has closed `rounds` rounds. Returns the largest lead of one
  // peer over another, in rounds.
  Round run(Round rounds, std::uint64_t order) {
    std::mt19937_64 random(order);
    Round ahead = 0;
    for (std::uint64_t turn = 0; turn < 4000 * rounds; ++turn) {
      // Several steps in a row, so that a peer can run ahead.
      const auto id = static_cast<PeerId>(random() % size());
      for (auto burst = random() % 8; burst > 0; --burst) advance_peer(id, rounds);
      if (::testing::Test::HasFatalFailure()) return ahead;
      world_.clock.advance(std::chrono::microseconds(10));
      Round smallest = rounds, largest = 0;
      bool done = true;
      for (auto& peer : peers_) {
        smallest = std::min(smallest, peer->engine->next_round());
        largest = std::max(largest, peer->engine->next_round());
        done &= peer->engine->next_round() == rounds && peer->engine->open_rounds() == 0;
      }
      ahead = std::max(ahead, largest - smallest);
      if (done) {
        for (auto& peer : peers_) peer->engine->apply(peer->at);
        return ahead;
      }
    }
    ADD_FAILURE() << "the rounds do not close";
    return ahead;
  }

  std::vector<double> mean() const {
    std::vector<double> mean(options_.dimension);
    for (const auto& peer : peers_)
      for (std::size_t i = 0; i < mean.size(); ++i) mean[i] += peer->model[i];
    for (double& value : mean) value /= static_cast<double>(peers_.size());
    return mean;
  }

 private:
  const Topology& topology_;
  EngineGroupOptions options_;
  Layout layout_;
  std::unique_ptr<Compressor> compressor_;
  ChannelWorld world_;
  std::vector<std::unique_ptr<Peer>> peers_;
};

}  // namespace gossamer::testing_support
