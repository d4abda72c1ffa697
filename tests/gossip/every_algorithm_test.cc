// Properties shared by all registered algorithms.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <map>

#include "gossip/mixers/mixer_state.pb.h"
#include "tests/base/saved_state.h"
#include "tests/gossip/training.h"
#include "topologies/analysis/check.h"

namespace gossamer::every_algorithm_test {
namespace {

using namespace testing_support;

std::string test_name(std::string_view name) {
  std::string text(name);
  std::replace(text.begin(), text.end(), '-', '_');
  return text;
}

// A graph that the algorithm supports.
std::unique_ptr<Topology> graph_for(const Algorithm& algorithm, std::size_t peers) {
  switch (algorithm.shape) {
    case Shape::tree: return graph("binary-tree", peers);
    case Shape::star: return graph("star", peers);
    default: return graph("ring", peers, WeightRule::lazy);
  }
}

class EveryAlgorithm : public ::testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(List, EveryAlgorithm, ::testing::ValuesIn(algorithms().begin(), algorithms().end()),
                         [](const auto& info) { return test_name(info.param.name); });

TEST_P(EveryAlgorithm, RegistryMatchesMixer) {
  const auto topology = graph_for(GetParam(), 8);
  Network network(*topology, {.algorithm = std::string(GetParam().name), .dimension = 12});
  const Mixer& mixer = network.mixer(1);
  EXPECT_EQ(mixer.name(), GetParam().name);
  EXPECT_EQ(mixer.traits().exchanges, GetParam().exchanges);
  EXPECT_EQ(mixer.traits().asynchronous, GetParam().asynchronous);
  EXPECT_FALSE(GetParam().summary.empty());
  EXPECT_FALSE(GetParam().source.empty());
}

TEST_P(EveryAlgorithm, RejectsUnsupportedCodecs) {
  const auto topology = graph_for(GetParam(), 8);
  const std::string name(GetParam().name);
  EXPECT_EQ(rejection(name, *topology), "");
  EXPECT_EQ(rejection(name, *topology, {.codec = CodecId::top_k, .ratio = 0.1}).empty(),
            GetParam().lossy_codecs);
  EXPECT_EQ(rejection(name, *topology, {.codec = CodecId::bf16}).empty(), !GetParam().fp32_only);
}

TEST_P(EveryAlgorithm, ValidatesStaleness) {
  const auto topology = graph_for(GetParam(), 8);
  const std::string message = rejection(std::string(GetParam().name), *topology, {},
                                        [](MixerSetup& setup) { setup.max_open_rounds = 2; });
  EXPECT_EQ(message.empty(), GetParam().rounds_overlap) << message;
}

TEST_P(EveryAlgorithm, ValidatesBackupWorkers) {
  const auto topology = graph_for(GetParam(), 8);
  const std::string message = rejection(std::string(GetParam().name), *topology, {},
                                        [](MixerSetup& setup) { setup.backup_workers = 1; });
  EXPECT_EQ(message.empty(), GetParam().drops_late) << message;
}

std::vector<Algorithm> selected(bool (*which)(const Algorithm&)) {
  std::vector<Algorithm> some;
  std::copy_if(algorithms().begin(), algorithms().end(), std::back_inserter(some), which);
  return some;
}

// See async_test.cc for asynchronous algorithms and mixers_test.cc for replica initialization.
class ExactInRounds : public ::testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(List, ExactInRounds, ::testing::ValuesIn(selected([](const Algorithm& a) {
                           return !a.asynchronous && !a.lossy_codecs;
                         })),
                         [](const auto& info) { return test_name(info.param.name); });

// Exact, except that push-sum's division may round.
TEST_P(ExactInRounds, EqualModelsAreFixedPoint) {
  const auto topology = graph_for(GetParam(), 8);
  Network network(*topology, {.algorithm = std::string(GetParam().name), .dimension = 12, .shape = {3, 4}});
  for (PeerId p = 0; p < 8; ++p)
    for (std::size_t i = 0; i < 12; ++i) network.model(p)[i] = 0.25f * static_cast<float>(i) - 1;
  const Matrix start = models(network);
  for (int t = 0; t < 5; ++t) ASSERT_TRUE(network.round());
  EXPECT_LE(largest_difference(models(network), start), GetParam().weights == Weights::columns ? 1e-6 : 0);
}

class KeepsMeans : public ::testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(List, KeepsMeans, ::testing::ValuesIn(selected([](const Algorithm& a) {
                           return a.keeps_mean && !a.asynchronous;
                         })),
                         [](const auto& info) { return test_name(info.param.name); });

// For algorithms with Algorithm::keeps_mean; async_test.cc tests the asynchronous ones.
TEST_P(KeepsMeans, InEveryRound) {
  for (const char* family : {"ring", "one-peer-hypercube"}) {
    if (GetParam().shape != Shape::any && std::string(family) != "ring") continue;
    const auto topology = std::string(family) == "ring" ? graph_for(GetParam(), 8) : graph(family, 8);
    Network network(*topology,
                    {.algorithm = std::string(GetParam().name), .dimension = 60, .shape = {10, 6}});
    network.randomise(2);
    const auto mean = network.mean();
    const double start = network.spread(mean);
    for (int t = 0; t < 100; ++t) {
      const auto result = network.round();
      ASSERT_TRUE(result) << result.error().message;
    }
    for (std::size_t i = 0; i < 60; ++i) EXPECT_NEAR(network.mean()[i], mean[i], 1e-5) << family;
    EXPECT_LT(network.spread(mean), 0.05 * start) << family;
  }
}

// Different code computes the norm, depending on how the correction is applied.
TEST_P(KeepsMeans, ReportsCorrectionNorm) {
  const auto topology = graph_for(GetParam(), 8);
  Network network(*topology, {.algorithm = std::string(GetParam().name), .dimension = 60, .shape = {10, 6}});
  for (int t = 0; t < 3; ++t) {
    network.randomise(4 + static_cast<std::uint64_t>(t));  // local steps, so that updates are not 0
    const Matrix before = models(network);
    ASSERT_TRUE(network.round());
    for (PeerId p = 0; p < 8; ++p) {
      double moved = 0;
      for (std::size_t i = 0; i < 60; ++i)
        moved += std::pow(static_cast<double>(network.model(p)[i]) - static_cast<double>(before[p][i]), 2);
      EXPECT_NEAR(network.engine(p).stats().correction_norm, std::sqrt(moved), 1e-5) << p;
      EXPECT_GT(moved, 0);
    }
  }
}

// |x' - mean| <= beta |x - mean| for D-PSGD from any start.
TEST(Mixing, ContractsBySpectralNorm) {
  for (const char* family : {"ring", "torus", "static-exponential", "hypercube", "random-regular"}) {
    const auto topology = graph(family, 16);
    const auto report = check_topology(*topology);
    ASSERT_TRUE(report) << report.error().message;
    Network network(*topology, {.algorithm = "d-psgd", .dimension = 50});
    network.randomise(3);
    for (int t = 0; t < 5; ++t) {
      const auto mean = network.mean();
      const double before = network.spread(mean);
      ASSERT_TRUE(network.round());
      EXPECT_LE(std::sqrt(network.spread(mean)), report->beta * std::sqrt(before) * (1 + 1e-5)) << family;
    }
  }
}

struct CodecCase {
  const char* name;
  CompressionOptions options;
  double step_size;
};

class DeepSqueezeCodecs : public ::testing::TestWithParam<CodecCase> {};
INSTANTIATE_TEST_SUITE_P(
    Codecs, DeepSqueezeCodecs,
    ::testing::Values(CodecCase{"none", {}, 1}, CodecCase{"bf16", {.codec = CodecId::bf16}, 1},
                      CodecCase{"top_k", {.codec = CodecId::top_k, .ratio = 0.2}, 0.05},
                      CodecCase{"random_k", {.codec = CodecId::random_k, .ratio = 0.2}, 0.05},
                      CodecCase{"sign", {.codec = CodecId::sign}, 0.1},
                      CodecCase{"qsgd", {.codec = CodecId::qsgd, .levels = 127}, 0.5},
                      CodecCase{"low_rank", {.codec = CodecId::low_rank, .rank = 2}, 0.1}),
    [](const auto& info) { return info.param.name; });

TEST_P(DeepSqueezeCodecs, PreservesMeanAndConverges) {
  for (const char* family : {"ring", "one-peer-hypercube"}) {
    const auto topology = graph(family, 8);
    Network network(*topology, {.algorithm = "deep-squeeze",
                                .compression = GetParam().options,
                                .step_size = GetParam().step_size,
                                .dimension = 200,
                                .shape = {20, 10}});
    network.randomise(4);
    const auto mean = network.mean();
    const double start = network.spread(mean);
    for (int t = 0; t < 150; ++t) ASSERT_TRUE(network.round());
    for (std::size_t i = 0; i < 200; ++i) ASSERT_NEAR(network.mean()[i], mean[i], 2e-5) << family;
    EXPECT_LT(network.spread(mean), 0.5 * start) << family;
  }
}

// Naive gossip with a lossy codec: corrections are Q(x_j) - x_i.
class Naive final : public Mixer {
 public:
  explicit Naive(const MixerSetup& setup)
      : setup_(setup), received_(setup.layout->size()), sum_(setup.layout->size()) {}
  std::string_view name() const override { return "naive"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }
  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    model_ = snapshot;
    std::fill_n(sum_.data(), sum_.size(), 0.f);
    Plan plan;
    for (const Edge& edge : info.edges->out) plan.send.push_back({.id = edge.peer, .to = {edge.peer}});
    for (const Edge& edge : info.edges->in) plan.await.push_back({edge.peer, 0});
    return plan;
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(
        const std::size_t used,
        setup_.compressor->encode(stream, model_, *setup_.layout, mix_seed(info.round, info.self), out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    auto edge = info.edges->in.begin();
    for (const Arrival& arrival : arrivals) {
      std::fill_n(received_.data(), received_.size(), 0.f);
      GOSSAMER_TRY(
          setup_.compressor->add_decoded(stream, arrival.bytes, *setup_.layout, 1, received_.span()));
      while (edge->peer != arrival.from) ++edge;
      for (std::size_t i = 0; i < sum_.size(); ++i)
        sum_[i] += static_cast<float>(edge->weight) * (received_[i] - model_[i]);
    }
    return Plan{};
  }
  std::optional<Affine> result(Stream&, const RoundInfo&, std::span<float> add) override {
    copy(sum_.span(), add);
    return Affine{};
  }

 private:
  MixerSetup setup_;
  std::span<const float> model_;
  AlignedBuffer<float> received_, sum_;
};

// With the same codec, naive gossip drifts from the mean and stalls, whereas CHOCO converges.
TEST(NaiveQuantizedGossip, DriftsAndStallsWhereChocoDoesNot) {
  const auto ring = graph("ring", 8);
  const CompressionOptions compression{.codec = CodecId::qsgd, .levels = 63, .unbiased = true};
  Network naive(*ring, {.compression = compression, .dimension = 300, .make = [](const MixerSetup& setup) {
                          return std::make_unique<Naive>(setup);
                        }});
  Network choco(*ring,
                {.algorithm = "choco-sgd", .compression = compression, .step_size = 0.4, .dimension = 300});
  for (auto* network : {&naive, &choco}) network->randomise(5);
  const auto mean = naive.mean();
  for (int t = 0; t < 250; ++t)
    for (auto* network : {&naive, &choco}) ASSERT_TRUE(network->round());
  const auto drift = [&](const Network& network) {
    double sum = 0;
    for (std::size_t i = 0; i < 300; ++i)
      sum += (network.mean()[i] - mean[i]) * (network.mean()[i] - mean[i]);
    return std::sqrt(sum);
  };
  EXPECT_GT(drift(naive), 0.1);
  EXPECT_LT(drift(choco), 1e-4);
  EXPECT_GT(naive.spread(naive.mean()), 1e3 * choco.spread(choco.mean()));
}

struct LowRank {
  std::size_t rank, iterations;
};

class PowerGossipRanks : public ::testing::TestWithParam<LowRank> {};
INSTANTIATE_TEST_SUITE_P(Ranks, PowerGossipRanks,
                         ::testing::Values(LowRank{1, 1}, LowRank{2, 1}, LowRank{1, 2}, LowRank{3, 4}),
                         [](const auto& info) {
                           return std::to_string(info.param.rank) + "_in_" +
                                  std::to_string(info.param.iterations);
                         });

struct Bases {
  std::uint64_t iterations = 0;
  std::vector<float> basis;
  friend bool operator==(const Bases&, const Bases&) = default;
};

std::map<PeerId, Bases> bases_of(const Mixer& mixer) {
  const SavedState saved(mixer);
  const StateReader reader = saved.reader();
  const auto state = reader.message<stored::PowerGossipState>("power_gossip").value();
  std::map<PeerId, Bases> all;
  for (const auto& edge : state.edges())
    all[edge.peer()] = {edge.iterations(),
                        saved_tensor<float>(reader.scope("peer", edge.peer()), "matrix.0/basis")};
  return all;
}

// Covers a static and a time-varying graph.
TEST_P(PowerGossipRanks, PreservesMeanAndSharesBases) {
  for (const char* family : {"ring", "one-peer-hypercube"}) {
    const auto topology = graph(family, 8);
    Network network(
        *topology,
        {.algorithm = "power-gossip", .dimension = 12 * 9, .shape = {12, 9}, .adjust = [](MixerSetup& setup) {
           setup.options["rank"] = static_cast<double>(GetParam().rank);
           setup.options["power_iterations"] = static_cast<double>(GetParam().iterations);
         }});
    network.randomise(6);
    const auto mean = network.mean();
    const double start = network.spread(mean);
    for (int t = 0; t < 90; ++t) {
      const auto result = network.round();
      ASSERT_TRUE(result) << result.error().message;
    }
    for (std::size_t i = 0; i < mean.size(); ++i) ASSERT_NEAR(network.mean()[i], mean[i], 1e-5);
    EXPECT_LT(network.spread(mean), (GetParam().rank * GetParam().iterations == 1 ? 0.2 : 0.01) * start)
        << family;
    for (PeerId p = 0; p < 8; ++p)
      for (const auto& [other, bases] : bases_of(network.mixer(p))) {
        EXPECT_GT(bases.iterations, 0u);
        EXPECT_EQ(bases, bases_of(network.mixer(other)).at(p)) << "edge " << p << " - " << other;
        double length = 0;
        for (std::size_t i = 0; i < bases.basis.size() / GetParam().rank; ++i)
          length += bases.basis[i] * bases.basis[i];
        EXPECT_NEAR(length, 1, 1e-5) << "columns have length 1";
      }
  }
}

// If the models of two peers differ by a matrix of rank 1, the second iteration finds it exactly, and weight
// 1/2 removes it.
TEST(PowerGossip, RemovesRankOneDifference) {
  const auto pair = graph("complete", 2);
  Network network(*pair, {.algorithm = "power-gossip", .dimension = 30, .shape = {6, 5}});
  for (std::size_t i = 0; i < 6; ++i)
    for (std::size_t k = 0; k < 5; ++k) network.model(1)[5 * i + k] = static_cast<float>((i + 1.) * (2. - k));
  const double start = network.spread(network.mean());
  ASSERT_TRUE(network.round());
  EXPECT_GT(network.spread(network.mean()), 1e-3 * start)
      << "a random direction removes only some of the difference";
  ASSERT_TRUE(network.round());
  EXPECT_LT(network.spread(network.mean()), 1e-9 * start);
}

TEST(PowerGossip, AlternatesFactors) {
  const auto pair = graph("complete", 2);
  Network network(*pair, {.algorithm = "power-gossip",
                          .dimension = 300 * 20,
                          .shape = {300, 20},
                          .adjust = [](MixerSetup& setup) { setup.options["rank"] = 2.0; }});
  network.randomise(7);
  ASSERT_TRUE(network.round());
  std::uint64_t before = network.fabric(0).traffic().bytes_sent;
  ASSERT_TRUE(network.round());
  const double right = static_cast<double>(network.fabric(0).traffic().bytes_sent - before);
  before = network.fabric(0).traffic().bytes_sent;
  ASSERT_TRUE(network.round());
  const double left = static_cast<double>(network.fabric(0).traffic().bytes_sent - before);
  EXPECT_NEAR(right, 4 * 2 * 300, 300) << "payload plus notifications";
  EXPECT_NEAR(left, 4 * 2 * 20, 300);
}

TEST(PowerGossip, UnsupportedOptionsAndGraphsAreRejected) {
  const auto ring = graph("ring", 4);
  EXPECT_NE(rejection("power-gossip", *ring, {.codec = CodecId::bf16}), "");
  EXPECT_NE(rejection("power-gossip", *ring, {}, [](MixerSetup& setup) { setup.options["rank"] = 0.0; }), "");
  EXPECT_NE(rejection("power-gossip", *ring, {},
                      [](MixerSetup& setup) { setup.options["power_iterations"] = 65.0; }),
            "");
  EXPECT_NE(rejection("power-gossip", *graph("one-peer-exponential", 8)).find("requires symmetric weights"),
            std::string::npos);
}

}  // namespace
}  // namespace gossamer::every_algorithm_test
