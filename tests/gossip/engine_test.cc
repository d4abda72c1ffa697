// Several engines together: mixing matrices, means, overlapping rounds, memory.
#include "gossip/engine.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <numeric>
#include <random>

#include "base/random.h"
#include "tests/gossip/crowd.h"

namespace gossamer {
namespace {

using testing_support::Crowd;
using testing_support::CrowdOptions;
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
      CrowdOptions options{.dimension = 5000, .max_open_rounds = max_open_rounds, .compression = {.codec = codec}};
      Crowd plain(*topology, options);
      options.trainer_waits = true;
      options.zero_copy_min_bytes = 1;
      Crowd lent(*topology, options);
      plain.run(rounds, 5);
      lent.run(rounds, 5);  // the order matters where rounds overlap
      for (PeerId id = 0; id < n; ++id) {
        EXPECT_TRUE(std::ranges::equal(lent[id].at, plain[id].at))
            << "peer " << id << ", " << max_open_rounds << " rounds open";
        const EngineStats a = lent[id].engine->stats(), b = plain[id].engine->stats();
        EXPECT_EQ(a.correction_norm, b.correction_norm);
        EXPECT_EQ(a.payloads_received, b.payloads_received);
        EXPECT_EQ(a.rounds, b.rounds);
        EXPECT_GT(lent[id].node.transport->traffic().bytes_sent, lent[id].node.fabric->traffic().bytes_sent)
            << "zero-copy was not used";
      }
    }
}

TEST(EngineInPlace, ZeroCopyLeavesMailboxesUntouched) {
  const auto topology = graph("ring", 4);
  Crowd crowd(*topology, {.dimension = 5000, .trainer_waits = true, .zero_copy_min_bytes = 1});
  crowd.run(20, 3);
  for (PeerId id = 0; id < crowd.size(); ++id) {
    std::size_t written = 0;
    for (const MemoryView memory : crowd[id].hooks->allocated) {
      const auto bytes = memory.bytes();
      written +=
          static_cast<std::size_t>(std::ranges::any_of(bytes, [](std::byte b) { return b != std::byte{0}; }));
    }
    // Up to three: neighbours may still read the payloads of the last two rounds when this peer publishes the
    // next one.
    EXPECT_LE(written, 3u) << "send buffers; the mailboxes are still all zero";
  }
}

TEST(EngineInPlace, NanErrorNamesSender) {
  const auto topology = graph("ring", 3);
  Crowd crowd(*topology, {.dimension = 100, .trainer_waits = true, .zero_copy_min_bytes = 1});
  for (PeerId id = 0; id < 3; ++id) crowd.lend(id, 1);
  for (int turn = 0; turn < 10; ++turn)
    for (PeerId id = 0; id < 3; ++id) ASSERT_TRUE(crowd[id].engine->step());
  ASSERT_EQ(crowd[0].engine->open_rounds(), 0u);
  ASSERT_TRUE(crowd[0].engine->correction_ready());
  // Peer 1 is hostile: it changes a payload that peer 0 is about to read.
  for (const MemoryView memory : crowd[1].hooks->allocated) {
    const float nan = std::nanf("");
    std::memcpy(memory.data + 40, &nan, sizeof nan);
  }
  crowd[0].at = crowd[0].engine->apply(crowd[0].at);
  const auto stepped = crowd[0].engine->step();
  ASSERT_FALSE(stepped);
  EXPECT_EQ(stepped.error().code, Errc::corrupt);
  EXPECT_NE(stepped.error().message.find("peer 1 sent a value that is NaN"), std::string::npos)
      << stepped.error().message;
}

TEST(EngineInPlace, RejectsInfiniteLocalModel) {
  const auto topology = graph("ring", 3);
  for (const bool later : {false, true}) {
    Crowd crowd(*topology, {.dimension = 100, .trainer_waits = true, .zero_copy_min_bytes = 1});
    if (later) crowd.run(2, 3);  // the vector lies where it is published from
    crowd[2].at[7] = std::numeric_limits<float>::infinity();
    crowd[2].engine->publish(crowd[2].at, 0);
    for (const PeerId id : {0u, 1u}) crowd[id].engine->publish(crowd[id].at, 0);
    for (PeerId id = 0; id < 2; ++id)
      for (int turn = 0; turn < 10; ++turn) {
        ASSERT_TRUE(crowd[id].engine->step());
        if (later || turn == 0) static_cast<void>(crowd[2].engine->step());
      }
    crowd[2].engine->apply(crowd[2].at);
    const auto own = crowd[2].engine->step();
    ASSERT_FALSE(own);
    EXPECT_EQ(own.error().code, Errc::diverged) << own.error().message;
  }
}

// A mixed model lies in a send buffer, from which it is published without a copy.
TEST(EngineInPlace, PublishesFromSendBuffer) {
  const auto topology = graph("ring", 4);
  for (const std::size_t buffers : {2, 256}) {  // 2 forces a fallback to the trainer's memory
    Crowd crowd(*topology,
                {.dimension = 5000, .trainer_waits = true, .zero_copy_min_bytes = 1, .send_buffers_max = buffers});
    Crowd plain(*topology, {.dimension = 5000});
    crowd.run(20, 3);
    plain.run(20, 3);
    for (PeerId id = 0; id < crowd.size(); ++id) {
      EXPECT_TRUE(std::ranges::equal(crowd[id].at, plain[id].at));
      if (buffers > 2) {
        EXPECT_NE(crowd[id].at.data(), crowd[id].model.data());
      }
      // Neighbours may read a published vector, so apply() must not change it.
      const std::vector<float> before(crowd[id].at.begin(), crowd[id].at.end());
      crowd[id].engine->publish(crowd[id].at, 0);
      EXPECT_EQ(crowd[id].engine->apply(crowd[id].at).data(), crowd[id].at.data()) << "nothing to apply yet";
      EXPECT_TRUE(std::ranges::equal(crowd[id].at, before));
    }
  }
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
    Crowd crowd(*topology, {.dimension = d});
    ahead = std::max(ahead, crowd.run(rounds, order));
    ASSERT_FALSE(HasFatalFailure());
    for (PeerId i = 0; i < n; ++i)
      for (std::size_t k = 0; k < d; ++k)
        ASSERT_NEAR(crowd[i].model[k], expected[i][k], 2e-6) << "peer " << i;
  }
  EXPECT_GT(ahead, 1u) << "no peer ran ahead, so nothing was tested";
}

// Also with a lossy codec and replicas.
TEST_P(EngineGraphs, SyncRoundsAreReproducible) {
  const auto topology = graph(GetParam(), 8);
  const CrowdOptions options{
      .algorithm = "choco-sgd", .dimension = 200, .compression = {.codec = CodecId::qsgd, .levels = 15}};
  Crowd one(*topology, options), other(*topology, options);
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

// Each engine evaluates the schedule by itself, and partners agree.
TEST(EngineSchedule, RandomMatchingIsConsistent) {
  constexpr std::size_t n = 10, rounds = 60;
  const auto topology = graph("random-matching", n);
  Crowd crowd(*topology, {.dimension = 1});
  std::vector<double> expected(n);
  for (PeerId i = 0; i < n; ++i) expected[i] = crowd[i].model[0] = static_cast<float>(1u << i);
  crowd.run(rounds, 5);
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
  for (PeerId i = 0; i < n; ++i) EXPECT_NEAR(crowd[i].model[0], expected[i], 1e-4 * std::abs(expected[i]));
}

// Sums of integers with weights 1/2 have no rounding errors.
TEST(EngineMean, IsExactForIntegers) {
  const auto topology = graph("one-peer-hypercube", 8);
  Crowd crowd(*topology, {.dimension = 64});
  std::mt19937 random(3);
  for (PeerId i = 0; i < 8; ++i)
    for (float& value : crowd[i].model)
      value = static_cast<float>(static_cast<int>(random() % 20001) - 10000);
  const auto mean = crowd.mean();
  crowd.run(9, 1);
  EXPECT_EQ(crowd.mean(), mean);
  for (PeerId i = 1; i < 8; ++i)
    EXPECT_EQ(crowd[i].model, crowd[0].model) << "the average is exact after three rounds";
}

TEST(EngineMean, IsPreservedForLargeVectors) {
  const auto topology = graph("ring", 3);
  Crowd crowd(*topology, {.dimension = 1'000'000});
  const auto mean = crowd.mean();
  crowd.run(2, 1);
  EXPECT_LT(relative_distance(crowd.mean(), mean), 1e-6);
}

class EngineStale : public ::testing::TestWithParam<std::size_t> {};

// Rounds overlap, but all corrections of a round sum to zero, so the mean is kept once all rounds have
// closed.
TEST_P(EngineStale, PreservesMean) {
  for (const char* family : {"ring", "one-peer-exponential"}) {
    const auto topology = graph(family, 8);
    Crowd crowd(*topology, {.max_open_rounds = GetParam(), .window = static_cast<std::uint32_t>(GetParam()) + 1});
    const auto mean = crowd.mean();
    bool overlapped = false;
    std::mt19937_64 random(4);
    constexpr Round rounds = 30;
    for (int turn = 0; turn < 200000; ++turn) {
      crowd.lend(static_cast<PeerId>(random() % 8), rounds);
      ASSERT_FALSE(HasFatalFailure());
      bool done = true;
      for (PeerId i = 0; i < 8; ++i) {
        EXPECT_LE(crowd[i].engine->open_rounds(), GetParam());
        overlapped |= crowd[i].engine->open_rounds() > 1;
        done &= crowd[i].engine->next_round() == rounds && crowd[i].engine->open_rounds() == 0;
      }
      if (done) break;
    }
    EXPECT_TRUE(overlapped);
    for (PeerId i = 0; i < 8; ++i) {
      ASSERT_EQ(crowd[i].engine->stats().rounds, rounds);
      crowd[i].engine->apply(crowd[i].model);
    }
    EXPECT_LT(relative_distance(crowd.mean(), mean), 1e-5) << family;
  }
}

// With staleness bound s, all corrections are damped by sin(pi / (2 (2s + 1))).
TEST_P(EngineStale, DampsCorrections) {
  const auto topology = graph("ring", 6);
  Crowd stale(*topology, {.max_open_rounds = GetParam()}), sync(*topology, {});
  const double damping = std::map<std::size_t, double>{{2, 0.5}, {3, 0.309017}, {4, 0.222521}}.at(GetParam());
  for (int round = 0; round < 20; ++round) {
    std::vector<std::vector<float>> before;
    for (PeerId i = 0; i < 6; ++i) before.push_back(sync[i].model = stale[i].model);
    for (Crowd* crowd : {&stale, &sync}) {
      for (PeerId i = 0; i < 6; ++i) (*crowd)[i].engine->publish((*crowd)[i].model, 0);
      for (int turn = 0; turn < 20; ++turn)
        for (PeerId i = 0; i < 6; ++i) ASSERT_TRUE((*crowd)[i].engine->step());
      for (PeerId i = 0; i < 6; ++i) {
        ASSERT_EQ((*crowd)[i].engine->open_rounds(), 0u);
        (*crowd)[i].engine->apply((*crowd)[i].model);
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
  Crowd crowd(*topology, {.window = 6, .backup_workers = 1, .max_lag = 4, .trainer_waits = true});
  for (int turn = 0; turn < 100; ++turn)
    for (PeerId id = 0; id < 5; ++id) crowd.lend(id, 1);
  for (int turn = 0; turn < 1000; ++turn)
    for (PeerId id = 0; id < 4; ++id) crowd.lend(id, 100);
  for (PeerId id = 0; id < 4; ++id) {
    EXPECT_EQ(crowd[id].engine->next_round(), 6u) << "the late peer has not begun round 1";
    EXPECT_EQ(crowd[id].engine->open_rounds(), 0u);
    EXPECT_EQ(crowd[id].engine->waiting_for(), std::vector<PeerId>{4});
    EXPECT_EQ(crowd[id].engine->stats().dropped, 0u);
  }
  crowd.run(40, 1);
  for (PeerId id = 0; id < 4; ++id)
    EXPECT_GE(crowd[id].engine->stats().dropped, 5u) << "payloads of rounds 1 to 5";
  for (PeerId id = 0; id < 5; ++id)
    for (std::size_t i = 0; i < crowd[0].model.size(); ++i)
      EXPECT_NEAR(crowd[id].at[i], crowd[0].at[i], 1e-5) << "rows sum to 1, so the peers agree";
}

TEST(EngineMemory, DoesNotGrowOverTenThousandRounds) {
  const auto topology = graph("ring", 4);
  Crowd crowd(*topology, {.dimension = 4, .max_open_rounds = 2, .window = 3});
  crowd.run(100, 1);
  std::vector<std::size_t> regions;
  for (PeerId i = 0; i < 4; ++i) regions.push_back(crowd[i].hooks->allocated.size());
  crowd.run(10'000, 2);
  for (PeerId i = 0; i < 4; ++i) {
    EXPECT_LE(crowd[i].hooks->allocated.size(), regions[i] + 2) << "peer " << i << " keeps allocating";
    EXPECT_LE(regions[i], 2u + 2 * 2)
        << "a mailbox per neighbour, a buffer per round that is open or under way";
    EXPECT_EQ(crowd[i].engine->stats().rounds, 10'000u);
    EXPECT_EQ(crowd[i].engine->stats().payloads_sent, 20'000u);
    EXPECT_EQ(crowd[i].engine->stats().payloads_received, 20'000u);
  }
}

}  // namespace
}  // namespace gossamer
