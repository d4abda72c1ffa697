// Edges that appear during an elastic run get ready with payloads of the usual size, and mix only then.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include <cmath>
#include <utility>
#include <vector>

#include "gossip/mixers/choco.h"
#include "tests/base/saved_state.h"
#include "tests/gossip/network.h"
#include "topologies/topology_spec.h"

namespace gossamer::new_edges_test {
namespace {

using Links = std::vector<std::pair<PeerId, PeerId>>;

constexpr std::size_t kDimension = 4000;  // ends with a partial tile

struct Method {
  const char* algorithm;
  CompressionOptions codec;
};
constexpr Method kOneBit{"one-bit-gossip", {.codec = CodecId::sign}};
constexpr Method kChoco{"choco-sgd", kChocoCodec};
constexpr Method kMethods[] = {kOneBit, kChoco, {"one-bit-gossip", {.codec = CodecId::int8}}};

// Peers that start from one model, with an outlier in each tile, and take random steps.
class Training {
 public:
  Training(const Method& method, const char* family, std::size_t peers)
      : topology_(make_topology(family_spec(family, peers)).value()),
        network_(*topology_, {.algorithm = method.algorithm,
                              .compression = method.codec,
                              .verify_replicas = true,
                              .dimension = kDimension,
                              .adjust = [](MixerSetup& setup) { setup.elastic = true; }}),
        view_(View::first(peers)) {
    Random random(1, Purpose::test);
    std::vector<float> common(kDimension);
    for (std::size_t i = 0; i < kDimension; ++i)
      common[i] = static_cast<float>(random.normal() * (i % 256 == 7 ? 20 : 1));
    for (PeerId peer = 0; peer < peers; ++peer) {
      network_.model(peer) = common;
      network_.engine(peer).start(common);
    }
  }

  testing_support::Network& network() { return network_; }

  void set_broken(Links links) {
    ++view_.number;
    view_.first_round = network_.engine(0).next_round();
    view_.broken = std::move(links);
    for (PeerId peer = 0; peer < network_.size(); ++peer) network_.engine(peer).install(view_);
  }

  // Takes a step and a round, which must keep the mean. Returns the factor by which the round changes the
  // squared distances from it.
  double step(double size) {
    for (PeerId peer = 0; peer < network_.size(); ++peer) {
      Random random(2, Purpose::test, peer, network_.engine(peer).next_round());
      for (float& weight : network_.model(peer)) weight += static_cast<float>(size * random.normal());
    }
    const std::vector<double> mean = network_.mean();
    const double before = network_.spread(mean);
    const Result<> status = network_.round();
    EXPECT_TRUE(status) << status.error().message;
    const std::vector<double> after = network_.mean();
    double moved = 0;
    for (std::size_t i = 0; i < kDimension; ++i) moved += (after[i] - mean[i]) * (after[i] - mean[i]);
    EXPECT_LT(std::sqrt(moved / kDimension), 2e-7) << "the mean has moved";
    return network_.spread(mean) / before;
  }

  // Lets the edge between the first two peers start again.
  void renew_edge(double step_size) {
    step(step_size);
    set_broken({{0, 1}});
    step(step_size);
    set_broken({});
  }

 private:
  std::unique_ptr<Topology> topology_;
  testing_support::Network network_;
  View view_;
};

TEST(NewEdges, MixOnceThatBringsTheModelsCloser) {
  for (const Method& method : kMethods)
    for (const double size : {0.1, 0.01, 0.001}) {
      SCOPED_TRACE(fmt::format("{} with steps of {}", method.algorithm, size));
      Training training(method, "complete", 2);
      training.renew_edge(size);
      const Engine& engine = training.network().engine(0);
      const std::uint64_t payloads = engine.stats().payloads_sent;
      int idle = 0;
      double factor = 1;
      while (idle < 40 && (factor = training.step(size)) == 1) ++idle;
      EXPECT_GT(idle, 0);
      EXPECT_LT(idle, 24);
      EXPECT_EQ(engine.stats().payloads_sent - payloads, idle + 1u);
      // An outlier that the reference has yet to reach can double the distance once. Mixing with a reference
      // of zeros would multiply it by ten or more.
      double product = 1;
      for (int round = 0; round < 8; ++round) {
        product *= factor;
        EXPECT_LT(product, 5) << round;
        factor = training.step(size);
      }
      EXPECT_LT(product, 0.05);
    }
}

TEST(NewEdges, MixModelsThatDifferInOneWeight) {
  Training training(kOneBit, "complete", 2);
  training.renew_edge(0);
  std::vector<float>&first = training.network().model(0), &second = training.network().model(1);
  first[0] += 0.1f;
  for (int round = 0; round < 100; ++round) {
    for (std::size_t i = 0; i < kDimension; ++i) first[i] += 0.01f, second[i] += 0.01f;
    training.step(0);
  }
  EXPECT_NEAR(first[0], second[0], 0.03);
}

TEST(NewEdges, KeepTheMeanOnAnyGraph) {
  for (const auto& [method, family] : {std::pair(kOneBit, "matchings"),
                                       {kOneBit, "ring"},
                                       {kOneBit, "random-matching"},
                                       {kChoco, "ring"},
                                       {kChoco, "one-peer-exponential"},
                                       {kChoco, "static-exponential"}}) {
    SCOPED_TRACE(fmt::format("{} on {}", method.algorithm, family));
    Training training(method, family, 5);
    for (int round = 0; round < 3; ++round) training.step(0.01);
    training.set_broken({{0, 1}});
    for (int round = 0; round < 5; ++round) training.step(0.01);
    training.set_broken({});
    // A warm-up may take 32 exchanges, and the matchings use an edge in every third round.
    for (int round = 0; round < 3 * 33; ++round) training.step(0.01);
    double factor = 1;
    for (int round = 0; round < 6; ++round) factor *= training.step(0.01);
    EXPECT_LT(factor, 0.25);
  }
}

// The repair of the path 0-1-2 without the link 1-2 adds the edge 0-2.
TEST(NewEdges, OfTheFirstRoundNeedNoWarmUp) {
  for (const Method& method : kMethods) {
    Training training(method, "path", 3);
    training.set_broken({{1, 2}});
    for (float& weight : training.network().model(0)) weight += 0.01f;
    for (float& weight : training.network().model(2)) weight -= 0.01f;
    const std::vector<float> published = training.network().model(2);
    training.step(0);
    EXPECT_GT(training.network().model(2)[0], published[0] + 0.002) << method.algorithm;
  }
}

TEST(NewEdges, WarmUpContinuesBitwiseFromASavedState) {
  Training original(kOneBit, "complete", 2), resumed(kOneBit, "complete", 2);
  original.renew_edge(0.01);
  for (int round = 0; round < 3; ++round) ASSERT_EQ(original.step(0.01), 1);
  for (PeerId peer = 0; peer < 2; ++peer) {
    const SavedState saved(original.network().mixer(peer));
    const StateReader reader = saved.reader();
    ASSERT_TRUE(resumed.network().mixer(peer).load(reader));
    resumed.network().engine(peer).resume(original.network().engine(peer).next_round());
    resumed.network().model(peer) = original.network().model(peer);
  }
  for (int round = 0; round < 30; ++round) ASSERT_EQ(resumed.step(0.01), original.step(0.01));
  EXPECT_LT(resumed.step(0.01), 1);
}

}  // namespace
}  // namespace gossamer::new_edges_test
