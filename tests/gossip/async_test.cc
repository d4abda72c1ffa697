// AD-PSGD: asynchronous peers in random order, over the real engine.
#include <gtest/gtest.h>

#include <cstring>

#include "tests/gossip/free_running.h"
#include "tests/gossip/training.h"

namespace gossamer::async_test {
namespace {

using namespace testing_support;

struct Case {
  const char* family;
  std::size_t peers;
};

class AdPsgd : public ::testing::TestWithParam<Case> {};
INSTANTIATE_TEST_SUITE_P(Graphs, AdPsgd,
                         ::testing::Values(Case{"ring", 8}, Case{"ring", 5}, Case{"complete", 6},
                                           Case{"one-peer-hypercube", 8}, Case{"path", 3}),
                         [](const auto& info) {
                           std::string name =
                               std::string(info.param.family) + std::to_string(info.param.peers);
                           std::erase(name, '-');
                           return name;
                         });

// Covers bipartite and non-bipartite graphs.
TEST_P(AdPsgd, PreservesMeanWithoutDeadlock) {
  const auto topology = graph(GetParam().family, GetParam().peers);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 3});
  network.randomise(2);
  const Outcome outcome = run_free(network, 4000, 1e-3, std::vector<unsigned>(GetParam().peers, 1), 5);
  EXPECT_GT(std::abs(outcome.expected[0]), 1) << "gradients must move the mean";
  EXPECT_LT(drift(network, outcome), 1e-4 * std::abs(outcome.expected[0]));
}

TEST_P(AdPsgd, ConvergesToMean) {
  const auto topology = graph(GetParam().family, GetParam().peers);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 3});
  network.randomise(3);
  const Outcome outcome = run_free(network, 1500, 0, std::vector<unsigned>(GetParam().peers, 1), 6);
  EXPECT_LT(network.spread(outcome.expected), 1e-9);
}

// Without overlap each exchange averages a pair, which moves no peer away from the mean.
TEST_P(AdPsgd, ExchangeNeverIncreasesSpread) {
  const auto topology = graph(GetParam().family, GetParam().peers);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 20});
  network.randomise(8);
  const std::vector<double> mean = network.mean();
  for (PeerId p = 0; p < network.size(); ++p) network.engine(p).publish(network.model(p), 0);
  ASSERT_TRUE(network.finish());
  Random random(9, Purpose::test);
  double last = network.spread(mean);
  std::size_t closer = 0;
  for (int turn = 0; turn < 300; ++turn) {
    const auto p = static_cast<PeerId>(random.below(network.size()));
    network.engine(p).publish(network.model(p), 0);
    const auto finished = network.finish();
    ASSERT_TRUE(finished) << finished.error().message;
    const double now = network.spread(mean);
    ASSERT_LE(now, last * (1 + 1e-5) + 1e-9) << "exchange " << turn;
    closer += now < 0.999 * last;
    last = now;
  }
  EXPECT_GT(closer, 15u);
  EXPECT_LT(last, 1e-3 * static_cast<double>(network.size()));
}

// A slow peer serves several requests per publish(), and each one updates its snapshot.
TEST(AdPsgdTiming, SlowPeerRepliesBetweenSteps) {
  const auto topology = graph("complete", 6);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 3});
  network.randomise(4);
  const Outcome outcome = run_free(network, 3000, 0, {100, 1, 1, 1, 1, 1}, 7);
  EXPECT_LT(network.spread(outcome.expected), 1e-9);
  const EngineStats& slow = network.engine(0).stats();
  EXPECT_GT(slow.payloads_received, 10 * (slow.rounds + slow.skipped))
      << "the slow peer should serve many requests per step";
}

TEST(AdPsgdTiming, RoundingCodecsKeepTheMean) {
  const auto topology = graph("ring", 6);
  Network network(*topology,
                  {.algorithm = "ad-psgd", .compression = {.codec = CodecId::bf16}, .dimension = 20});
  network.randomise(5);
  const Outcome outcome = run_free(network, 2000, 0, std::vector<unsigned>(6, 1), 8);
  EXPECT_LT(drift(network, outcome), 1e-5);
}

TEST(AdPsgdTiming, BlocksAfterMaxSkips) {
  const auto topology = graph("complete", 2);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 1});
  Engine& fast = network.engine(0);
  network.engine(1).publish(network.model(1), 0);
  int published = 0;
  for (; fast.can_publish() && published < 100; ++published) fast.publish(network.model(0), 0);
  EXPECT_EQ(published, 9) << "one exchange and eight skips";
  for (int i = 0; i < 200 && !fast.can_publish(); ++i)
    for (PeerId p = 0; p < 2; ++p) ASSERT_TRUE(network.engine(p).step());
  EXPECT_TRUE(fast.can_publish());
  EXPECT_EQ(fast.stats().rounds, 1u);
}

TEST(AdPsgdTiming, RepliesOnlyAfterFirstPublish) {
  const auto topology = graph("complete", 2);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 1});
  network.model(0) = {0};
  network.model(1) = {8};
  network.engine(0).publish(network.model(0), 0);
  for (int i = 0; i < 200; ++i) {
    ASSERT_TRUE(network.engine(0).step());
    ASSERT_TRUE(network.engine(1).step());
  }
  EXPECT_EQ(network.engine(0).stats().rounds, 0u);
  network.engine(1).publish(network.model(1), 0);
  ASSERT_TRUE(network.finish());
  for (int i = 0; i < 200; ++i)
    for (PeerId p = 0; p < 2; ++p) {
      ASSERT_TRUE(network.engine(p).step());
      network.engine(p).apply(network.model(p));
    }
  EXPECT_EQ(network.model(0)[0] + network.model(1)[0], 8.f);
}

// The weight check would otherwise blame the peer for the sum of many replies.
TEST(AdPsgdTiming, LargestCorrectionCoversAllRepliesSinceLastApply) {
  const auto topology = graph("complete", 2);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 1});
  network.model(0) = {0};
  network.model(1) = {1000};
  network.engine(0).publish(network.model(0), 0);
  for (int exchange = 0; exchange < 5; ++exchange) {
    network.engine(1).publish(network.model(1), 0);
    for (int i = 0; i < 200; ++i)
      for (PeerId p = 0; p < 2; ++p) ASSERT_TRUE(network.engine(p).step());
    network.engine(1).apply(network.model(1));
  }
  network.engine(0).apply(network.model(0));
  EXPECT_NEAR(network.model(0)[0], 500, 1e-3);
  EXPECT_GE(network.engine(0).largest_correction(), 499.9);
}

// A peer with an open request replies with the weight 1/3 instead of 1/2.
TEST(AdPsgdTiming, RequestToDepartedPeerDoesNotStayOpen) {
  const auto topology = graph("path", 3);
  Network network(*topology, {.algorithm = "ad-psgd", .dimension = 1});
  network.model(2) = {6};
  network.engine(0).publish(network.model(0), 0);
  View view = View::first(3);
  ++view.number;
  view.incarnations[1] = 0;
  network.engine(0).install(view);
  network.engine(2).install(view);
  network.engine(2).publish(network.model(2), 0);
  ASSERT_TRUE(network.finish());
  EXPECT_EQ(network.model(0)[0], 3.f);
  EXPECT_EQ(network.model(2)[0], 3.f);
}

TEST(DepartedPeers, CutARoundShortOnlyOnce) {
  const auto topology = graph("complete", 3);
  Network network(*topology, {.dimension = 1});
  network.engine(0).publish(network.model(0), 0);
  View view = View::first(3);
  ++view.number;
  view.first_round = 1;
  view.incarnations = {1, 0, 0};
  network.engine(0).install(view);
  EXPECT_EQ(network.engine(0).stats().cut_short, 1u);
}

// A common implementation bug: the reply overwrites the model with the average.
class Overwriting final : public Mixer {
 public:
  explicit Overwriting(const MixerSetup& setup)
      : inner_(make_mixer("ad-psgd", setup).value()), d_(setup.layout->size()) {}
  std::string_view name() const override { return "overwriting"; }
  MixerTraits traits() const override { return {.asynchronous = true}; }
  std::size_t payload_capacity() const override { return inner_->payload_capacity(); }
  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    return inner_->begin(stream, info, snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return inner_->encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    std::vector<float> arrived(d_);
    std::memcpy(arrived.data(), arrivals[0].bytes.data(), d_ * sizeof(float));
    received_ = arrived;
    return inner_->arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    if (!inner_->result(stream, info, add)) return std::nullopt;
    for (std::size_t i = 0; i < d_; ++i) add[i] = 0.5f * received_[i];
    return Affine{.a = 0.5};
  }

 private:
  std::unique_ptr<Mixer> inner_;
  std::size_t d_;
  std::vector<float> received_;
};

// Negative control for PreservesMeanWithoutDeadlock.
TEST(AdPsgdTiming, OverwritingLosesGradients) {
  const auto topology = graph("ring", 8);
  Network network(*topology, {.dimension = 3, .make = [](const MixerSetup& setup) {
                                return std::make_unique<Overwriting>(setup);
                              }});
  network.randomise(2);
  const Outcome outcome = run_free(network, 2000, 1e-3, std::vector<unsigned>(8, 1), 5);
  EXPECT_GT(drift(network, outcome), 0.1 * std::abs(outcome.expected[0]));
}

}  // namespace
}  // namespace gossamer::async_test
