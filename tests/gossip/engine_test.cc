// Tests groups of engines: mixing matrices, mean preservation, overlapping rounds and memory use.
#include "gossip/engine.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <numeric>
#include <random>

#include "base/random.h"
#include "tests/gossip/engine_group.h"

namespace gossamer::engine_test {
namespace {

using testing_support::EngineGroup;
using testing_support::EngineGroupOptions;
using testing_support::graph;

double relative_distance(const std::vector<double>& a, const std::vector<double>& b) {
  double difference = 0, norm = 0;
  for (std::size_t i = 0; i < a.size(); ++i) {
    difference += (a[i] - b[i]) * (a[i] - b[i]);
    norm += b[i] * b[i];
  }
  return std::sqrt(difference / norm);
}

class EngineGraphs : public ::testing::TestWithParam<std::string> {};

// Zero-copy payloads and in-place mixing are optimizations and must not change results.
TEST_P(EngineGraphs, ZeroCopyInPlaceIsBitwiseIdentical) {
  constexpr std::size_t n = 8;
  constexpr Round rounds = 30;
  const auto topology = graph(GetParam(), n);
  for (const std::size_t max_open_rounds : {1, 3})
    for (const CodecId codec : {CodecId::none, CodecId::bf16}) {
      EngineGroupOptions options{
          .dimension = 5000, .max_open_rounds = max_open_rounds, .compression = {.codec = codec}};
      EngineGroup plain(*topology, options);
      options.trainer_waits = true;
      options.zero_copy_min_bytes = 1;
      EngineGroup zero_copy(*topology, options);
      plain.run(rounds, 5);
      zero_copy.run(rounds, 5);  // same seed, because overlapping rounds depend on timing
      for (PeerId id = 0; id < n; ++id) {
        EXPECT_TRUE(std::ranges::equal(zero_copy[id].at, plain[id].at))
            << "peer " << id << ", " << max_open_rounds << " rounds open";
        const EngineStats a = zero_copy[id].engine->stats(), b = plain[id].engine->stats();
        EXPECT_EQ(a.correction_norm, b.correction_norm);
        EXPECT_EQ(a.payloads_received, b.payloads_received);
        EXPECT_EQ(a.rounds, b.rounds);
        EXPECT_GT(zero_copy[id].node.transport->traffic().bytes_sent,
                  zero_copy[id].node.fabric->traffic().bytes_sent)
            << "zero-copy was not used";
      }
    }
}

TEST(EngineInPlace, ZeroCopyLeavesMailboxesUntouched) {
  const auto topology = graph("ring", 4);
  EngineGroup group(*topology, {.dimension = 5000, .trainer_waits = true, .zero_copy_min_bytes = 1});
  group.run(20, 3);
  for (PeerId id = 0; id < group.size(); ++id) {
    std::size_t written = 0;
    for (const MemoryView memory : group[id].hooks->allocated) {
      const auto bytes = memory.bytes();
      written +=
          static_cast<std::size_t>(std::ranges::any_of(bytes, [](std::byte b) { return b != std::byte{0}; }));
    }
    // Up to three send buffers are written, because neighbours may still be reading the last two rounds'
    // payloads when this peer publishes the next one.
    EXPECT_LE(written, 3u) << "send buffers; the mailboxes are still all zero";
  }
}

TEST(EngineBuffers, MixerWithLargerPayloadsFailsBeforeItWrites) {
  constexpr std::size_t kSize = 1 << 16;
  const auto topology = graph("complete", 2);
  for (const char* const algorithm : {"d-psgd", "ad-psgd", "choco-sgd"}) {
    EngineGroup whole(*topology, {.algorithm = algorithm, .dimension = kSize});
    EngineGroup group(*topology, {.algorithm = algorithm, .dimension = kSize, .chunk = kSize / 16});
    for (PeerId id = 0; id < group.size(); ++id) {
      const EngineBucket unsplit{0, kSize, whole[id].mixer.get()};
      group[id].engine->replace_mixers({.self = id, .peers = group.size(), .vector_size = kSize},
                                       {&unsplit, 1});
      group[id].engine->start(group[0].at);
      group[id].engine->publish(group[id].at, 0);
    }
    Result<> status;
    for (PeerId turn = 0; turn < 100 && status; ++turn) status = group[turn % 2].engine->step();
    ASSERT_FALSE(status) << algorithm;
    EXPECT_NE(status.error().message.find("the send buffers hold only"), std::string::npos)
        << status.error().message;
  }
}

TEST(EngineInPlace, NanErrorNamesSender) {
  const auto topology = graph("ring", 3);
  EngineGroup group(*topology, {.dimension = 100, .trainer_waits = true, .zero_copy_min_bytes = 1});
  group.run(1, 3);
  for (const PeerId id : {1u, 2u}) {
    group[id].engine->publish(group[id].at, 0);
    ASSERT_TRUE(group[id].engine->step());
  }
  // Peer 1 is hostile: it changes a payload that peer 0 is about to read.
  for (const MemoryView memory : group[1].hooks->allocated) {
    const float nan = std::nanf("");
    std::memcpy(memory.data + 40, &nan, sizeof nan);
  }
  group[0].engine->publish(group[0].at, 0);
  const auto stepped = group[0].engine->step();
  ASSERT_FALSE(stepped);
  EXPECT_EQ(stepped.error().code, Errc::corrupt);
  EXPECT_NE(stepped.error().message.find("peer 1 sent an invalid model: none payload: a value is NaN"),
            std::string::npos)
      << stepped.error().message;
}

TEST(EngineInPlace, RejectsInfiniteLocalModel) {
  const auto topology = graph("ring", 3);
  for (const bool later : {false, true}) {
    EngineGroup group(*topology, {.dimension = 100, .trainer_waits = true, .zero_copy_min_bytes = 1});
    if (later) group.run(2, 3);
    group[2].at[7] = std::numeric_limits<float>::infinity();
    group[2].engine->publish(group[2].at, 0);
    for (const PeerId id : {0u, 1u}) group[id].engine->publish(group[id].at, 0);
    for (PeerId id = 0; id < 2; ++id)
      for (int turn = 0; turn < 10; ++turn) {
        ASSERT_TRUE(group[id].engine->step());
        static_cast<void>(group[2].engine->step());
      }
    group[2].engine->apply(group[2].at);
    const auto own = group[2].engine->step();
    ASSERT_FALSE(own);
    EXPECT_EQ(own.error().code, Errc::diverged) << own.error().message;
  }
}

TEST(EngineInPlace, StreamsThroughFewSendBuffers) {
  const auto topology = graph("ring", 4);
  EngineGroup plain(*topology, {.dimension = 5000});
  plain.run(5, 3);
  for (const std::size_t buffers : {2, 256}) {
    EngineGroup group(*topology, {.dimension = 5000,
                                  .trainer_waits = true,
                                  .zero_copy_min_bytes = 1,
                                  .send_buffers_max = buffers,
                                  .chunk = 128});
    group.run(5, 3);
    for (PeerId id = 0; id < group.size(); ++id) {
      EXPECT_EQ(group[id].model, plain[id].model);
      EXPECT_LE(group[id].hooks->allocated.size(), 2u + 4) << "two mailboxes and two windows of send buffers";
    }
  }
}

TEST(EngineInPlace, CancelStopsAccessToVector) {
  const auto topology = graph("complete", 2);
  EngineGroup group(*topology, {.trainer_waits = true});
  group.run(1, 3);
  group[1].model[0] += 1;
  const std::vector<float> before = group[0].model;
  for (PeerId id = 0; id < 2; ++id) group[id].engine->publish(group[id].at, 0);
  group[0].engine->cancel();
  ASSERT_TRUE(group[1].engine->step());
  EXPECT_FALSE(group[0].engine->step());
  EXPECT_EQ(group[0].model, before);
}

// Synchronous rounds compute x <- W_t x regardless of timing.
TEST_P(EngineGraphs, MatchesMixingMatrix) {
  constexpr std::size_t n = 8, rounds = 40, d = 16;
  const auto topology = graph(GetParam(), n);
  std::vector<std::vector<float>> expected(n, std::vector<float>(d));
  for (PeerId i = 0; i < n; ++i) {
    Random random(1, Purpose::test, i);
    for (float& value : expected[i]) value = static_cast<float>(random.normal());
  }
  for (Round t = 0; t < rounds; ++t) {
    const auto before = expected;
    for (PeerId i = 0; i < n; ++i) {
      std::vector<float> sum(d);
      for (const Edge& edge : topology->at(t, i).in)
        for (std::size_t k = 0; k < d; ++k)
          sum[k] += static_cast<float>(edge.weight) * (before[edge.peer][k] - before[i][k]);
      for (std::size_t k = 0; k < d; ++k) expected[i][k] += sum[k];
    }
  }
  Round ahead = 0;
  for (const std::uint64_t order : {1u, 2u, 3u}) {
    EngineGroup group(*topology, {.dimension = d});
    ahead = std::max(ahead, group.run(rounds, order));
    ASSERT_FALSE(HasFatalFailure());
    for (PeerId i = 0; i < n; ++i)
      for (std::size_t k = 0; k < d; ++k)
        ASSERT_NEAR(group[i].model[k], expected[i][k], 2e-6) << "peer " << i;
  }
  EXPECT_GT(ahead, 1u) << "no peer ran ahead, so nothing was tested";
}

// Results must not depend on timing, even with a lossy codec and replicas.
TEST_P(EngineGraphs, SyncRoundsAreReproducible) {
  const auto topology = graph(GetParam(), 8);
  const EngineGroupOptions options{
      .algorithm = "choco-sgd", .dimension = 200, .compression = {.codec = CodecId::qsgd, .levels = 15}};
  EngineGroup one(*topology, options), other(*topology, options);
  one.run(30, 1);
  other.run(30, 99);
  for (PeerId i = 0; i < one.size(); ++i) EXPECT_EQ(one[i].model, other[i].model) << "peer " << i;
}

INSTANTIATE_TEST_SUITE_P(StaticAndChanging, EngineGraphs,
                         ::testing::Values("ring", "star", "static-exponential", "one-peer-exponential",
                                           "one-peer-hypercube", "random-matching"),
                         [](const auto& info) {
                           std::string name = info.param;
                           std::replace(name.begin(), name.end(), '-', '_');
                           return name;
                         });

// Engines evaluate the random schedule independently, and must agree on their partners.
TEST(EngineSchedule, RandomMatchingIsConsistent) {
  constexpr std::size_t n = 10, rounds = 60;
  const auto topology = graph("random-matching", n);
  EngineGroup group(*topology, {.dimension = 1});
  std::vector<double> expected(n);
  for (PeerId i = 0; i < n; ++i) expected[i] = group[i].model[0] = static_cast<float>(1u << i);
  group.run(rounds, 5);
  for (Round t = 0; t < rounds; ++t) {
    // Evaluates the schedule again afterwards, in another order.
    auto next = expected;
    for (PeerId i = n; i-- > 0;) {
      const auto in = topology->at(t, i).in;
      ASSERT_LE(in.size(), 1u);
      if (in.empty()) continue;
      const auto back = topology->at(t, in[0].peer).in;
      ASSERT_EQ(back.size(), 1u);
      EXPECT_EQ(back[0].peer, i) << "partner of a partner";
      next[i] = expected[i] + in[0].weight * (expected[in[0].peer] - expected[i]);
    }
    expected = next;
  }
  for (PeerId i = 0; i < n; ++i) EXPECT_NEAR(group[i].model[0], expected[i], 1e-4 * std::abs(expected[i]));
}

// Sums of integers with weights 1/2 have no rounding errors.
TEST(EngineMean, IsExactForIntegers) {
  const auto topology = graph("one-peer-hypercube", 8);
  EngineGroup group(*topology, {.dimension = 64});
  std::mt19937 random(3);
  for (PeerId i = 0; i < 8; ++i)
    for (float& value : group[i].model)
      value = static_cast<float>(static_cast<int>(random() % 20001) - 10000);
  const auto mean = group.mean();
  group.run(9, 1);
  EXPECT_EQ(group.mean(), mean);
  for (PeerId i = 1; i < 8; ++i)
    EXPECT_EQ(group[i].model, group[0].model) << "the average is exact after three rounds";
}

TEST(EngineMean, IsPreservedForLargeVectors) {
  const auto topology = graph("ring", 3);
  EngineGroup group(*topology, {.dimension = 1'000'000});
  const auto mean = group.mean();
  group.run(2, 1);
  EXPECT_LT(relative_distance(group.mean(), mean), 1e-6);
}

class EngineStale : public ::testing::TestWithParam<std::size_t> {};

// Rounds overlap, but all corrections of a round sum to zero, so the mean is preserved once all rounds have
// closed.
TEST_P(EngineStale, PreservesMean) {
  for (const char* family : {"ring", "one-peer-exponential"}) {
    const auto topology = graph(family, 8);
    EngineGroup group(*topology,
                      {.max_open_rounds = GetParam(), .window = static_cast<std::uint32_t>(GetParam()) + 1});
    const auto mean = group.mean();
    bool overlapped = false;
    std::mt19937_64 random(4);
    constexpr Round rounds = 30;
    for (int turn = 0; turn < 200000; ++turn) {
      group.advance_peer(static_cast<PeerId>(random() % 8), rounds);
      ASSERT_FALSE(HasFatalFailure());
      bool done = true;
      for (PeerId i = 0; i < 8; ++i) {
        EXPECT_LE(group[i].engine->open_rounds(), GetParam());
        overlapped |= group[i].engine->open_rounds() > 1;
        done &= group[i].engine->next_round() == rounds && group[i].engine->open_rounds() == 0;
      }
      if (done) break;
    }
    EXPECT_TRUE(overlapped);
    for (PeerId i = 0; i < 8; ++i) {
      ASSERT_EQ(group[i].engine->stats().rounds, rounds);
      group[i].engine->apply(group[i].model);
    }
    EXPECT_LT(relative_distance(group.mean(), mean), 1e-5) << family;
  }
}

// With staleness bound s, all corrections are damped by sin(pi / (2 (2s + 1))).
TEST_P(EngineStale, DampsCorrections) {
  const auto topology = graph("ring", 6);
  EngineGroup stale(*topology, {.max_open_rounds = GetParam()}), sync(*topology, {});
  const double damping = std::map<std::size_t, double>{{2, 0.5}, {3, 0.309017}, {4, 0.222521}}.at(GetParam());
  for (int round = 0; round < 20; ++round) {
    std::vector<std::vector<float>> before;
    for (PeerId i = 0; i < 6; ++i) before.push_back(sync[i].model = stale[i].model);
    for (EngineGroup* group : {&stale, &sync}) {
      for (PeerId i = 0; i < 6; ++i) (*group)[i].engine->publish((*group)[i].model, 0);
      for (int turn = 0; turn < 20; ++turn)
        for (PeerId i = 0; i < 6; ++i) ASSERT_TRUE((*group)[i].engine->step());
      for (PeerId i = 0; i < 6; ++i) {
        ASSERT_EQ((*group)[i].engine->open_rounds(), 0u);
        (*group)[i].engine->apply((*group)[i].model);
      }
    }
    for (PeerId i = 0; i < 6; ++i)
      for (std::size_t k = 0; k < before[i].size(); ++k)
        EXPECT_NEAR(stale[i].model[k] - before[i][k], damping * (sync[i].model[k] - before[i][k]), 1e-5)
            << "round " << round;
  }
}

INSTANTIATE_TEST_SUITE_P(RoundsOpen, EngineStale, ::testing::Values(2, 3, 4),
                         ::testing::PrintToStringParamName());

TEST(EngineBackup, SkipsStragglerUpToMaxLag) {
  const auto topology = graph("complete", 5);
  EngineGroup group(*topology, {.window = 6, .backup_workers = 1, .max_lag = 4, .trainer_waits = true});
  for (int turn = 0; turn < 100; ++turn)
    for (PeerId id = 0; id < 5; ++id) group.advance_peer(id, 1);
  for (int turn = 0; turn < 1000; ++turn)
    for (PeerId id = 0; id < 4; ++id) group.advance_peer(id, 100);
  for (PeerId id = 0; id < 4; ++id) {
    EXPECT_EQ(group[id].engine->next_round(), 6u) << "the late peer has not started round 1";
    EXPECT_EQ(group[id].engine->open_rounds(), 0u);
    EXPECT_EQ(group[id].engine->waiting_for(), std::vector<PeerId>{4});
    EXPECT_EQ(group[id].engine->stats().dropped, 0u);
  }
  group.run(40, 1);
  for (PeerId id = 0; id < 4; ++id)
    EXPECT_GE(group[id].engine->stats().dropped, 5u) << "payloads of rounds 1 to 5";
  for (PeerId id = 0; id < 5; ++id)
    for (std::size_t i = 0; i < group[0].model.size(); ++i)
      EXPECT_NEAR(group[id].at[i], group[0].at[i], 1e-5) << "rows sum to 1, so the peers agree";
}

TEST(EngineMemory, DoesNotGrowOverTenThousandRounds) {
  const auto topology = graph("ring", 4);
  EngineGroup group(*topology, {.dimension = 4, .max_open_rounds = 2, .window = 3});
  group.run(100, 1);
  std::vector<std::size_t> regions;
  for (PeerId i = 0; i < 4; ++i) regions.push_back(group[i].hooks->allocated.size());
  group.run(10'000, 2);
  for (PeerId i = 0; i < 4; ++i) {
    EXPECT_LE(group[i].hooks->allocated.size(), regions[i] + 2) << "peer " << i << " keeps allocating";
    EXPECT_LE(regions[i], 2u + 2 * 2)
        << "a mailbox per neighbour, a buffer per round that is open or in flight";
    EXPECT_EQ(group[i].engine->stats().rounds, 10'000u);
    EXPECT_EQ(group[i].engine->stats().payloads_sent, 20'000u);
    EXPECT_EQ(group[i].engine->stats().payloads_received, 20'000u);
  }
}

}  // namespace
}  // namespace gossamer::engine_test
