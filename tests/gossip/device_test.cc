// Runs every algorithm in device memory. Results must be bitwise identical to the host's, and the CPU must
// not access device memory (tests/cuda/fake_driver.cc).
#include <gtest/gtest.h>

#include <map>
#include <string>
#include <vector>

#include "kernels/cuda/cuda.h"
#include "tests/cuda/fake_cuda.h"
#include "tests/gossip/engine_group.h"

namespace gossamer::device_test {
namespace {

std::unique_ptr<DeviceStream> make_fake_stream() {
  return make_cuda_stream(0, {.driver = testing::fake_cuda::driver()}).value();
}

// The fake driver reports its events as pending at first, as a real GPU would.
std::unique_ptr<DeviceStream> make_slow_fake_stream() {
  return make_cuda_stream(0, {.driver = testing::fake_cuda::driver(), .high_priority = true}).value();
}

using testing::PayloadMemory;
using testing_support::EngineGroup;
using testing_support::EngineGroupOptions;
using testing_support::graph;

struct Kind {
  std::string name;
  std::string family;
  EngineGroupOptions options;
  std::size_t peers = 4;
  enum class Average { sums, means, differences } average = Average::sums;
};

void PrintTo(const Kind& kind, std::ostream* out) { *out << kind.name; }

// Returns a layout with wide, tall and incompressible matrices, interleaved with vectors.
Layout matrices() {
  Layout layout;
  layout.add("bias", {7});
  layout.add("wide", {10, 130});
  layout.add("empty", {0});
  layout.add("narrow", {50, 1});
  layout.add("tall", {75, 4, 5});
  layout.add("rest", {144});
  return layout;
}

std::vector<Kind> kinds() {
  const CompressionOptions sign{.codec = CodecId::sign}, qsgd{.codec = CodecId::qsgd},
      top_k{.codec = CodecId::top_k, .ratio = 0.05}, bf16{.codec = CodecId::bf16},
      dither8{.codec = CodecId::dither8};
  return {
      {"d_psgd", "ring", {}},
      {"d_psgd_averaged_on_tree", "ring", {}, kMaxRingPeers + 1},
      {"d_psgd_averaged_by_means", "ring", {}, 4, Kind::Average::means},
      {"d_psgd_averaged_by_differences", "ring", {}, 4, Kind::Average::differences},
      {"d_psgd_in_place", "ring", {.trainer_waits = true}},
      {"d_psgd_one_peer", "one-peer-hypercube", {}},
      {"d_psgd_stale", "ring", {.max_open_rounds = 2}},
      {"d_psgd_bf16", "ring", {.compression = bf16}},
      {"d_psgd_dither8",
       "one-peer-exponential",
       {.layout = matrices(), .compression = dither8, .trainer_waits = true}},
      {"choco_top_k", "ring", {.algorithm = "choco-sgd", .compression = top_k}},
      {"choco_qsgd_one_peer", "one-peer-hypercube", {.algorithm = "choco-sgd", .compression = qsgd}},
      {"choco_sign", "ring", {.algorithm = "choco-sgd", .compression = sign}},
      {"choco_bf16_replicas",
       "one-peer-exponential",
       {.algorithm = "choco-sgd", .compression = qsgd, .bf16_replicas = true, .chunk = 1024}},
      {"all_reduce_bf16", "ring", {.algorithm = "all-reduce", .compression = bf16, .trainer_waits = true}},
      {"outer_chunked", "ring", {.trainer_waits = true, .outer = {.lr = 0.7, .momentum = 0.5}, .chunk = 701}},
      {"all_reduce_qsgd", "ring", {.algorithm = "all-reduce", .compression = qsgd}},
      {"outer_offloaded", "ring", {.outer = {.lr = 0.7, .momentum = 0.5, .offload = true}}},
      {"diloco_offloaded",
       "complete",
       {.algorithm = "diloco",
        .layout = matrices(),
        .compression = {.codec = CodecId::int4},
        .outer = {.momentum = 0.5, .nesterov = true, .offload = true}}},
      {"diloco_gossip", "ring", {.algorithm = "diloco", .compression = bf16, .outer = {.momentum = 0.5}}},
      {"deep_squeeze", "ring", {.algorithm = "deep-squeeze", .compression = sign}},
      {"all_reduce", "ring", {.algorithm = "all-reduce"}},
      {"all_gather_top_k", "ring", {.algorithm = "all-gather", .compression = top_k}},
      {"all_gather_sign", "ring", {.algorithm = "all-gather", .compression = sign}},
      {"outer_optimizer", "ring", {.outer = {.lr = 0.7, .momentum = 0.5, .pull = 0.9}}},
      {"outer_nesterov", "ring", {.outer = {.lr = 0.7, .momentum = 0.5, .nesterov = true}}},
      {"halving_doubling", "ring", {.algorithm = "all-reduce-halving-doubling"}},
      {"parameter_server", "star", {.algorithm = "parameter-server"}},
      {"parameter_server_models", "star", {.algorithm = "parameter-server-models"}},
      {"parameter_server_async", "star", {.algorithm = "parameter-server-async"}},
      {"ad_psgd", "ring", {.algorithm = "ad-psgd"}},
      {"gradient_tracking", "ring", {.algorithm = "gradient-tracking"}},
      {"d2", "complete", {.algorithm = "d2"}},
      {"qg_dsgdm", "ring", {.algorithm = "qg-dsgdm"}},
      {"clipped_gossip", "ring", {.algorithm = "clipped-gossip"}},
      {"sgp", "ring", {.algorithm = "sgp"}},
      {"relay_sgd", "path", {.algorithm = "relay-sgd"}},
      {"dcd_psgd", "ring", {.algorithm = "dcd-psgd", .compression = qsgd}},
      {"ecd_psgd", "ring", {.algorithm = "ecd-psgd", .compression = {.codec = CodecId::int8}}},
      {"beer", "ring", {.algorithm = "beer", .compression = qsgd}},
      {"motef", "ring", {.algorithm = "motef", .compression = top_k}},
      {"ada_gossip", "ring", {.algorithm = "ada-gossip", .compression = sign}},
      {"moniqua", "ring", {.algorithm = "moniqua", .compression = {.codec = CodecId::int8}}},
      {"decentlam", "ring", {.algorithm = "decentlam"}},
      {"saps_psgd",
       "one-peer-hypercube",
       {.algorithm = "saps-psgd", .compression = {.codec = CodecId::random_k, .ratio = 0.1}}},
      {"gosgd", "complete", {.algorithm = "gosgd"}},
      {"gossip_grad", "one-peer-exponential", {.algorithm = "gossip-grad"}},
      {"power_gossip", "ring", {.algorithm = "power-gossip", .layout = matrices()}},
      {"power_gossip_rank_3_twice",
       "complete",
       {.algorithm = "power-gossip", .layout = matrices(), .rank = 3, .power_iterations = 2}},
  };
}

struct Outcome {
  std::vector<std::vector<float>> models, means;
  std::vector<std::vector<std::byte>> saved;
};

Outcome simulate(const Kind& kind, EngineGroupOptions options) {
  options.dimension = options.layout ? options.layout->size() : 3001;
  const auto topology = graph(kind.family, kind.peers);
  EngineGroup group(*topology, options);
  Outcome outcome;
  group.run(6, 1);
  std::vector<Buffer<float>> means;
  const std::vector<float> base(options.dimension, 0.25f);
  std::optional<PartialMeans> partial;
  if (kind.average != Kind::Average::sums) partial = PartialMeans();
  if (kind.average == Kind::Average::differences) partial->base = base;
  for (PeerId id = 0; id < kind.peers; ++id) {
    outcome.models.push_back(group[id].values());
    Writer writer;
    group[id].mixer->save(StateWriter(writer));
    outcome.saved.push_back(writer.take());
    means.emplace_back(group[id].stream.get(), options.dimension);
    group[id].engine->average({.vector = group[id].at, .mean = means.back().span(), .means = partial});
  }
  for (int turn = 0; turn < 100'000; ++turn) {
    bool done = true;
    for (PeerId id = 0; id < kind.peers; ++id) {
      const auto stepped = group[id].engine->step();
      EXPECT_TRUE(stepped) << stepped.error().message;
      done &= group[id].engine->average_status().has_value();
    }
    if (done) break;
    group.clock().advance(std::chrono::milliseconds(1));
  }
  for (PeerId id = 0; id < kind.peers; ++id) {
    EXPECT_EQ(group[id].engine->average_status(), Errc::ok);
    const OnHost<float> mean(group[id].stream.get(), means[id].span());
    outcome.means.emplace_back(mean.span().begin(), mean.span().end());
  }
  return outcome;
}

void compare(const Kind& kind, const EngineGroupOptions& on_device) {
  const Outcome host = simulate(kind, kind.options), device = simulate(kind, on_device);
  EXPECT_TRUE(device.models == host.models);
  EXPECT_TRUE(device.means == host.means);
  EXPECT_TRUE(device.saved == host.saved);
  const std::vector<float>& model = host.models[0];
  EXPECT_TRUE(std::ranges::all_of(model, [](float x) { return std::isfinite(x); }));
  EXPECT_TRUE(std::ranges::any_of(model, [](float x) { return x != 0; }));
}

bool depends_on_timing(const Kind& kind) {
  return kind.options.max_open_rounds > 1 || find_algorithm(kind.options.algorithm)->asynchronous;
}

class GossipOnDevice : public ::testing::TestWithParam<Kind> {};
INSTANTIATE_TEST_SUITE_P(Every, GossipOnDevice, ::testing::ValuesIn(kinds()),
                         [](const auto& info) { return info.param.name; });

TEST_P(GossipOnDevice, MatchesHostOnEmulatedDevice) {
  EngineGroupOptions options = GetParam().options;
  options.memory.device = testing::fake_cuda::device();
  options.make_stream = depends_on_timing(GetParam()) ? make_fake_stream : make_slow_fake_stream;
  compare(GetParam(), options);
}

TEST_P(GossipOnDevice, MatchesHostOnGpu) {
  EngineGroupOptions options = GetParam().options;
  options.memory = testing::payload_memories().back();
  if (!options.memory.missing.empty()) GTEST_SKIP() << options.memory.missing;
  if (depends_on_timing(GetParam())) GTEST_SKIP() << "the result depends on when the kernels finish";
  options.make_stream = [] { return std::move(make_cuda_stream(0).value()); };
  compare(GetParam(), options);
}

// Checks the device memory in model sizes, including the model.
TEST(GossipOnDevice, MemoryMatchesDocumentation) {
  const std::map<std::string, double> documented = {{"d_psgd", 1.2},
                                                    {"choco_qsgd_one_peer", 5.2},
                                                    {"choco_sign", 4.2},
                                                    {"all_reduce", 1.3},
                                                    {"gradient_tracking", 8}};
  std::size_t seen = 0;
  for (const Kind& kind : kinds()) {
    const auto row = documented.find(kind.name);
    if (row == documented.end()) continue;
    EngineGroupOptions options = kind.options;
    options.chunk = 4096;
    options.dimension = 16 * options.chunk;
    options.trainer_waits = true;
    options.memory.device = testing::fake_cuda::device();
    options.make_stream = make_fake_stream;
    const auto topology = graph(kind.family, 4);
    EngineGroup group(*topology, options);
    group.run(2, 1);
    const double vectors = static_cast<double>(testing::fake_cuda::bytes_in_use()) / 4 / (1 << 18);
    EXPECT_NEAR(vectors, row->second, 0.5) << kind.name;
    ++seen;
  }
  EXPECT_EQ(seen, documented.size());
}

}  // namespace
}  // namespace gossamer::device_test
