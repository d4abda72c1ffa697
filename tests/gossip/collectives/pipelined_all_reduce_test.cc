// Tests Engine::average(): exact results, and retries after a member fails.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <deque>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "kernels/convert.h"
#include "tests/gossip/engine_group.h"

namespace gossamer::pipelined_all_reduce_test {
namespace {

using testing_support::EngineGroup;
using testing_support::EngineGroupOptions;
using testing_support::graph;

using Vectors = std::vector<std::vector<float>>;

// Returns random multiples of 1/1024, whose sums are exact in fp64.
Vectors numbers(std::size_t peers, std::size_t size, std::uint64_t seed = 1) {
  std::mt19937_64 random(seed);
  Vectors vectors(peers, std::vector<float>(size));
  for (auto& vector : vectors)
    for (float& value : vector) value = static_cast<float>(random() % (1 << 20)) / 1024 - 512;
  return vectors;
}

std::vector<float> mean(const Vectors& vectors, const std::set<PeerId>& members) {
  std::vector<float> mean(vectors.front().size());
  for (std::size_t i = 0; i < mean.size(); ++i) {
    double sum = 0;
    for (const PeerId peer : members) sum += vectors[peer][i];
    mean[i] = static_cast<float>(sum / static_cast<double>(members.size()));
  }
  return mean;
}

std::set<PeerId> all(const EngineGroup& group) {
  std::set<PeerId> peers;
  for (PeerId peer = 0; peer < group.size(); ++peer) peers.insert(peer);
  return peers;
}

// Steps `peers` in random order until all have finished averaging, at most `turns` times.
void drive(EngineGroup& group, const std::set<PeerId>& peers, std::uint64_t order = 1, int turns = 400'000) {
  const std::vector<PeerId> selected(peers.begin(), peers.end());
  std::mt19937_64 random(order);
  for (; turns > 0; --turns) {
    Engine& engine = *group[selected[random() % selected.size()]].engine;
    const auto stepped = engine.step();
    ASSERT_TRUE(stepped) << stepped.error().message;
    group.clock().advance(std::chrono::microseconds(10));
    if (std::ranges::all_of(selected,
                            [&](PeerId peer) { return group[peer].engine->average_status().has_value(); }))
      return;
  }
}

class AverageOf : public ::testing::TestWithParam<std::size_t> {};

TEST_P(AverageOf, IsExactOnAllPeers) {
  const std::size_t n = GetParam();
  const auto topology = n == 1 ? graph("complete", 1) : graph(n == 2 ? "complete" : "ring", n);
  for (const std::uint32_t window : {1, 2})
    for (const std::size_t payload : {1, 40, 5000}) {  // model size, which sets the payload capacity
      EngineGroup group(*topology, {.dimension = payload, .window = window});
      for (const std::size_t size : {0, 1, 5, 8, 1000, 5003}) {
        Vectors vectors = numbers(n, size, size);
        const std::vector<float> expected = mean(vectors, all(group));
        Vectors means(n, std::vector<float>(size, -1));
        for (PeerId peer = 0; peer < n; ++peer) group[peer].engine->average({vectors[peer], means[peer]});
        drive(group, all(group), size);
        for (PeerId peer = 0; peer < n; ++peer) {
          ASSERT_EQ(group[peer].engine->average_status(), Errc::ok)
              << "peer " << peer << ", " << size << " numbers";
          EXPECT_EQ(means[peer], expected) << "peer " << peer << ", " << size << " numbers";
        }
      }
    }
}
INSTANTIATE_TEST_SUITE_P(OneToNine, AverageOf, ::testing::Range<std::size_t>(1, 10),
                         ::testing::PrintToStringParamName());

TEST(PipelinedAllReduce, LargeGroupsAreExactWithEitherPrecision) {
  for (const std::size_t n : {2, 4, 32, 33, 64}) {
    const auto topology = graph(n == 2 ? "complete" : "ring", n);
    EngineGroup group(*topology, {.dimension = 40, .window = static_cast<std::uint32_t>(1 + n % 2)});
    for (const auto& gradient : {std::optional<GradientFormat>(), std::optional(GradientFormat())})
      for (const std::size_t size : {0, 1, 333}) {
        if (n == 33 && gradient) continue;  // dividing by a power of two is exact
        Vectors vectors = numbers(n, size, size);
        if (gradient)
          for (auto& vector : vectors)
            std::ranges::transform(vector, vector.begin(), [](float x) { return std::round(x); });
        const std::vector<float> expected = mean(vectors, all(group));
        for (PeerId peer = 0; peer < n; ++peer)
          group[peer].engine->average({vectors[peer], vectors[peer], gradient});
        drive(group, all(group), size);
        for (PeerId peer = 0; peer < n; ++peer) {
          ASSERT_EQ(group[peer].engine->average_status(), Errc::ok) << n << " peers, " << size << " numbers";
          EXPECT_EQ(vectors[peer], expected) << n << " peers, " << size << " numbers";
        }
      }
  }
}

TEST(PipelinedAllReduce, Fp32SumsDoNotDependOnPayloadSize) {
  const auto means = [](std::size_t n, std::size_t payload) {
    const auto topology = graph("ring", n);
    EngineGroup group(*topology, {.dimension = payload});
    Vectors vectors = numbers(n, 500);
    for (PeerId peer = 0; peer < n; ++peer) {
      for (float& value : vectors[peer]) value /= 3;  // so that the sums are rounded
      group[peer].engine->average({vectors[peer], vectors[peer], GradientFormat()});
    }
    drive(group, all(group));
    return vectors;
  };
  for (const std::size_t n : {5, 33}) EXPECT_TRUE(means(n, 20) == means(n, 1000)) << n << " peers";
}

struct AverageOutcome {
  std::vector<float> mean;
  std::uint64_t sent = 0;  // bytes, by all peers
  std::set<std::pair<PeerId, PeerId>> links = {};
};

// Averages with partial means, in place. Expects the same bits on all peers. `weights` defaults to ones.
AverageOutcome average_means(Vectors vectors, std::span<const float> base, std::size_t payload,
                             const View& view, const std::vector<PeerId>& order = {},
                             const std::vector<std::uint16_t>& weights = {}) {
  const std::size_t n = vectors.size();
  const auto topology = graph(n == 2 ? "complete" : "ring", n);
  EngineGroup group(*topology, {.dimension = payload});
  for (PeerId peer = 0; peer < n; ++peer) {
    const PartialMeans means{weights.empty() ? std::uint16_t{1} : weights[peer], base};
    group[peer].engine->current_average().begin(
        view, {.vector = vectors[peer], .mean = vectors[peer], .means = means, .order = order});
  }
  drive(group, all(group));
  AverageOutcome outcome{vectors[0]};
  for (PeerId peer = 0; peer < n; ++peer) {
    EXPECT_EQ(group[peer].engine->average_status(), Errc::ok);
    EXPECT_TRUE(
        std::ranges::equal(std::as_bytes(std::span(vectors[peer])), std::as_bytes(std::span(vectors[0]))));
    for (const auto& [to, bytes] : group[peer].node.transport->sent_to()) {
      outcome.sent += bytes;
      if (bytes > 0) outcome.links.insert({peer, to});
    }
  }
  return outcome;
}

// All peers with all links, and a star in which only peer 0 accepts connections.
std::vector<View> ring_and_star(std::size_t n) {
  View star = View::first(n);
  for (PeerId first = 1; first < n; ++first)
    for (PeerId second = first + 1; second < n; ++second) star.broken.emplace_back(first, second);
  return {View::first(n), star};
}

TEST(PipelinedAllReduce, PartialMeansAreWeightedAndTakeTheBytesOfFp32) {
  constexpr std::size_t kSize = 333;
  for (const std::size_t n : {2, 3, 7, 33})
    for (const View& view : ring_and_star(n)) {
      Vectors vectors = numbers(n, kSize);
      std::vector<std::uint16_t> weights;
      Vectors repeated;
      for (PeerId peer = 0; peer < n; ++peer) {
        vectors[peer][0] = 0.1f;
        weights.push_back(static_cast<std::uint16_t>(peer < n / 2 ? 0 : 1 + peer % 3));
        repeated.insert(repeated.end(), weights.back(), vectors[peer]);
      }
      const AverageOutcome outcome = average_means(vectors, {}, 40, view, {}, weights);
      EXPECT_EQ(outcome.sent, 2 * (n - 1) * kSize * sizeof(float));
      EXPECT_EQ(outcome.mean[0], 0.1f) << "the mean of equal values";
      for (std::size_t i = 0; i < kSize; ++i) {
        double sum = 0;
        for (const auto& vector : repeated) sum += vector[i];
        EXPECT_NEAR(outcome.mean[i], sum / static_cast<double>(repeated.size()),
                    0x1p-16 * static_cast<double>(n));
      }
    }
}

TEST(PipelinedAllReduce, ErrorOfDifferencesIsRelativeToTheChange) {
  constexpr std::size_t kSize = 1000;
  const std::vector<float> base = numbers(1, kSize, 7).front();
  for (const std::size_t n : {2, 3, 7})
    for (const View& view : ring_and_star(n))
      for (const float change : {0.1f, 1000.f}) {
        Vectors vectors = numbers(n, kSize);
        for (auto& vector : vectors) {
          for (std::size_t i = 0; i < kSize; ++i) vector[i] = base[i] + change * vector[i] / 512;
          vector[0] = base[0];
          vector[1] = 0;
        }
        std::set<PeerId> members;
        for (PeerId peer = 0; peer < n; ++peer) members.insert(peer);
        const std::vector<float> expected = mean(vectors, members);
        vectors.back()[2] = INFINITY;

        const AverageOutcome outcome = average_means(vectors, base, 40, view);
        EXPECT_EQ(outcome.sent, 2 * (n - 1) * (kSize + 8 * sizeof(float)));
        EXPECT_EQ(outcome.mean[0], base[0]);
        EXPECT_EQ(outcome.mean[1], 0);
        EXPECT_TRUE(std::isnan(outcome.mean[2]));
        for (std::size_t i = 3; i < kSize; ++i)
          ASSERT_NEAR(outcome.mean[i], expected[i], static_cast<float>(n) * change / 250)
              << n << " peers, " << i;
        const std::vector<float> with_large_payloads = average_means(vectors, base, 1000, view).mean;
        EXPECT_TRUE(
            std::equal(outcome.mean.begin() + 3, outcome.mean.end(), with_large_payloads.begin() + 3));
      }
}

TEST(PipelinedAllReduce, SmallDifferencesNextToLargeOnesSurviveOnAverage) {
  constexpr std::size_t kSize = 12'800;
  constexpr float kSmall = 0.002f;  // a quarter of a step
  const std::vector<float> base(kSize, 1);
  std::vector<float> values(kSize, 1 + kSmall);
  for (std::size_t i = 0; i < kSize; i += 128) values[i] = 2;
  const std::vector<float> mean = average_means(Vectors(3, values), base, 1000, View::first(3)).mean;
  double error = 0;
  for (std::size_t i = 0; i < kSize; ++i) error += (mean[i] - values[i]) / kSize;
  EXPECT_LT(std::abs(error), 0.05 * kSmall);  // four standard deviations
}

TEST(PipelinedAllReduce, SendsMeansIfAPayloadHoldsNoBlockOfDifferences) {
  const Vectors vectors = numbers(2, 200);
  const std::vector<float> base(200);
  EXPECT_EQ(average_means(vectors, base, 5, View::first(2)).mean, mean(vectors, {0, 1}));
}

TEST(PipelinedAllReduce, RingFollowsTheGivenOrder) {
  const AverageOutcome outcome = average_means(numbers(4, 100), {}, 40, View::first(4), {0, 2, 1, 3});
  EXPECT_EQ(outcome.links, (std::set<std::pair<PeerId, PeerId>>{{0, 2}, {2, 1}, {1, 3}, {3, 0}}));
}

// A gradient with tensors of both types, whose sizes are odd.
struct MixedGradient {
  static constexpr std::size_t kFp32[] = {3, 40}, kBf16[] = {101, 7};

  explicit MixedGradient(std::span<const float> values) : fp32(values.begin(), values.end()) {
    for (const float value : values)
      bf16.push_back(static_cast<std::uint16_t>(std::bit_cast<std::uint32_t>(value) >> 16));
    for (std::size_t i = 0, at = 0; i < 2; at += kFp32[i] + kBf16[i], ++i) {
      segments.push_back({&fp32[at], at, kFp32[i]});
      segments.push_back({&bf16[at + kFp32[i]], at + kFp32[i], kBf16[i], FloatType::bf16});
    }
  }
  std::vector<float> values() const {
    Stream stream;
    std::vector<float> all(fp32.size());
    read_view(stream, VectorView(segments), all);
    return all;
  }

  std::vector<float> fp32;
  std::vector<std::uint16_t> bf16;
  std::vector<VectorSegment> segments;
};

TEST(PipelinedAllReduce, SendsGradientsInTheirOwnTypes) {
  for (const std::size_t n : {2, 5, 33}) {
    const auto topology = graph(n == 2 ? "complete" : "ring", n);
    std::vector<float> first;
    for (const std::size_t payload : {5, 200}) {
      EngineGroup group(*topology, {.dimension = payload});
      Vectors inputs = numbers(n, 151);
      std::deque<MixedGradient> gradients;
      for (PeerId peer = 0; peer < n; ++peer) {
        for (float& value : inputs[peer]) value += 1024;  // no cancellation, so the errors are relative
        const VectorView view(gradients.emplace_back(inputs[peer]).segments);
        inputs[peer] = gradients.back().values();
        group[peer].engine->average({view, view, GradientFormat(view)});
      }
      drive(group, all(group));
      if (first.empty()) first = gradients[0].values();
      std::uint64_t sent = 0;
      for (PeerId peer = 0; peer < n; ++peer) {
        ASSERT_EQ(group[peer].engine->average_status(), Errc::ok);
        EXPECT_EQ(gradients[peer].values(), first) << n << " peers";
        for (const auto& [to, bytes] : group[peer].node.transport->sent_to()) sent += bytes;
      }
      EXPECT_EQ(sent, 2 * (n - 1) * (4 * 43 + 2 * 108));
      const std::vector<float> expected = mean(inputs, all(group));
      for (const VectorSegment& segment : gradients[0].segments)
        for (std::size_t i = segment.offset; i < segment.offset + segment.count; ++i)
          EXPECT_NEAR(first[i] / expected[i], 1, segment.type == FloatType::bf16 ? 0x1p-6 : 1e-6) << i;
    }
  }
}

// The peers are stepped in descending order, so a payload for a higher rank advances by one hop per sweep.
// The values that have not been provided are NaN, so reading one too early would spoil the mean.
TEST(PipelinedAllReduce, StartsBeforeTheVectorIsCompleteAndCanBeAborted) {
  for (const auto& [n, size] : {std::pair<PeerId, std::size_t>{2, 1'600'003}, {3, 1'600'003}, {33, 40'001}}) {
    const auto topology = graph(n == 2 ? "complete" : "ring", n);
    Vectors inputs = numbers(n, size);
    for (auto& input : inputs) std::ranges::transform(input, input.begin(), [](float x) { return x / 3; });
    Vectors expected = inputs;
    EngineGroup reference(*topology, {.dimension = 50'000});
    for (PeerId peer = 0; peer < n; ++peer)
      reference[peer].engine->average({expected[peer], expected[peer], GradientFormat(), false, true});
    drive(reference, all(reference));
    const std::vector<float> exact = mean(inputs, all(reference));
    ASSERT_TRUE(
        std::ranges::equal(expected[0], exact, [](float a, float b) { return std::abs(a - b) < 1e-4; }));

    EngineGroup group(*topology, {.dimension = size / 40, .window = 1 + n % 3});
    for (const PeerId aborting : {PeerId{0}, n, n - 1, n}) {  // n stands for none
      Vectors vectors(n, std::vector<float>(size, NAN));
      std::deque<VectorSegment> segments;
      for (PeerId peer = 0; peer < n; ++peer) {
        const VectorView view(std::span<const VectorSegment>(
            &segments.emplace_back(VectorSegment{vectors[peer].data(), 0, size}), 1));
        group[peer].engine->average({view, view, GradientFormat(), false, true, true});
      }
      std::size_t end = size;
      for (const std::size_t first : {size / 4, std::size_t{1}, std::size_t{0}}) {
        for (PeerId peer = 0; peer < n; ++peer) {
          PipelinedAllReduce& average = group[peer].engine->current_average();
          std::copy(&inputs[peer][first], inputs[peer].data() + end, &vectors[peer][first]);
          (peer == aborting && first == 0) ? average.abort() : average.provide(first);
        }
        end = first;
        const bool completes = first == 0 && aborting == n;
        drive(group, all(group), first, completes ? 400'000 : 400 * n);
        EXPECT_EQ(vectors[1].back(), expected[1].back()) << n << " peers";
        for (PeerId peer = 0; peer < n; ++peer)
          EXPECT_EQ(group[peer].engine->average_status() == Errc::ok, completes) << peer << " of " << n;
      }
      for (PeerId peer = 0; peer < n; ++peer) {
        group[peer].engine->current_average().abort();
        EXPECT_TRUE(aborting < n || vectors[peer] == expected[0]) << peer << " of " << n;
      }
    }
  }
}

TEST(PipelinedAllReduce, AbortsASpeculationOnVectorsOfDifferentSizes) {
  const auto topology = graph("complete", 2);
  EngineGroup group(*topology, {.dimension = 64});
  Vectors vectors = {std::vector<float>(100), std::vector<float>(1000)};
  std::deque<VectorSegment> segments;
  for (PeerId peer = 0; peer < 2; ++peer) {
    const VectorView view(std::span<const VectorSegment>(
        &segments.emplace_back(VectorSegment{vectors[peer].data(), 0, vectors[peer].size()}), 1));
    group[peer].engine->average({view, view, GradientFormat(), false, true, true});
    group[peer].engine->current_average().provide(0);
  }
  drive(group, all(group), 1, 1000);
  EXPECT_TRUE(group[0].engine->average_status() == Errc::peer_gone ||
              group[1].engine->average_status() == Errc::peer_gone);
}

TEST(PipelinedAllReduce, TakesLogarithmicallyManyHops) {
  const auto sweeps = [](std::size_t n) {
    const auto topology = graph("ring", n);
    EngineGroup group(*topology, {.dimension = 64});
    Vectors vectors = numbers(n, 8);
    for (PeerId peer = 0; peer < n; ++peer) group[peer].engine->average({vectors[peer], vectors[peer]});
    int count = 0;
    for (bool done = false; !done && count < 1000; ++count) {
      done = true;
      for (PeerId peer = static_cast<PeerId>(n); peer-- > 0;) {
        EXPECT_TRUE(group[peer].engine->step());
        done &= group[peer].engine->average_status() == Errc::ok;
      }
      group.clock().advance(std::chrono::milliseconds(10));
    }
    return count;
  };
  EXPECT_GE(sweeps(32), 2 * 30);
  EXPECT_LE(sweeps(128), 2 * 7 + 6);
}

TEST(PipelinedAllReduce, WorksInPlace) {
  const auto topology = graph("ring", 7);
  EngineGroup group(*topology, {.dimension = 100});
  Random random(3, Purpose::test);
  std::vector<float> vector(3000);
  for (float& value : vector) value = static_cast<float>(random.normal());
  Vectors vectors(7, vector);
  for (PeerId peer = 0; peer < 7; ++peer) group[peer].engine->average({vectors[peer], vectors[peer]});
  drive(group, all(group));
  for (PeerId peer = 0; peer < 7; ++peer) EXPECT_EQ(vectors[peer], vector);
}

// Slices that come early must not occupy mailboxes that open rounds need.
TEST(PipelinedAllReduce, DoesNotAffectRounds) {
  for (const char* algorithm : {"d-psgd", "choco-sgd", "all-reduce"}) {
    const auto topology = graph("one-peer-hypercube", 8);
    const EngineGroupOptions options{.algorithm = algorithm, .dimension = 50};
    EngineGroup group(*topology, options), plain(*topology, options);
    plain.run(9, 1);
    std::mt19937_64 random(5);
    Vectors means(8, std::vector<float>(50)), models;
    std::vector<int> stage(8);
    for (int turn = 0; turn < 200'000; ++turn) {
      const auto id = static_cast<PeerId>(random() % 8);
      EngineGroup::Peer& peer = group[id];
      Engine& engine = *peer.engine;
      if (stage[id] == 0) {
        group.advance_peer(id, 4);
        if (engine.next_round() < 4 || engine.open_rounds() > 0 || engine.correction_ready()) continue;
        engine.average({peer.at, means[id]});
        stage[id] = 1;
      } else if (stage[id] == 1) {
        ASSERT_TRUE(engine.step());
        if (engine.average_status()) stage[id] = 2;
      } else {
        group.advance_peer(id, 9);
      }
      group.clock().advance(std::chrono::microseconds(10));
    }
    for (PeerId id = 0; id < 8; ++id) {
      EXPECT_EQ(group[id].engine->stats().rounds, 9u);
      EXPECT_EQ(group[id].model, plain[id].model) << algorithm << ", peer " << id;
      EXPECT_EQ(means[id], means[0]);
    }
  }
}

TEST(PipelinedAllReduce, ServesAsyncRequestsMeanwhile) {
  const auto topology = graph("ring", 6);
  EngineGroup group(*topology, {.algorithm = "ad-psgd", .dimension = 64});
  Vectors vectors = numbers(6, 2000);
  Vectors means(6, std::vector<float>(2000));
  std::mt19937_64 random(9);
  std::vector<int> published(6);
  std::vector<bool> begun(6);
  for (int turn = 0; turn < 100'000; ++turn) {
    const auto id = static_cast<PeerId>(random() % 6);
    Engine& engine = *group[id].engine;
    ASSERT_TRUE(engine.step());
    group.clock().advance(std::chrono::microseconds(10));
    if (published[id] < 20 + 10 * static_cast<int>(id)) {
      if (!engine.can_publish()) continue;
      engine.apply(group[id].model);
      engine.publish(group[id].model, 0);
      ++published[id];
    } else if (!begun[id] && engine.open_rounds() == 0) {
      engine.average({vectors[id], means[id]});
      begun[id] = true;
    }
  }
  for (PeerId id = 0; id < 6; ++id) {
    ASSERT_TRUE(begun[id]) << "peer " << id << " waits for a reply";
    EXPECT_EQ(group[id].engine->average_status(), Errc::ok);
    EXPECT_EQ(means[id], mean(vectors, all(group)));
  }
}

// The survivors call average() again in the next view, while slices of the first call are still in flight.
void expect_retry_after_failure(std::size_t n, int max_turns, int stride) {
  const auto topology = graph("ring", n);
  std::set<std::size_t> success_counts;
  for (int turns = 0; turns < max_turns; turns += stride) {
    EngineGroup group(*topology, {.dimension = 64, .elastic = true});
    Vectors vectors = numbers(n, 1000);
    Vectors means(n, std::vector<float>(1000));
    for (PeerId peer = 0; peer < n; ++peer) group[peer].engine->average({vectors[peer], means[peer]});
    drive(group, all(group), 7, turns);
    const PeerId dead = 2;
    group[dead].engine.reset();
    group[dead].node.transport.reset();
    group[dead].node.fabric.reset();
    std::set<PeerId> others = all(group);
    others.erase(dead);
    drive(group, others, 8, 2000);
    View view = View::first(n);
    view.number = 1;
    view.incarnations[dead] = 0;
    std::size_t succeeded = 0;
    std::mt19937_64 random(static_cast<std::uint64_t>(turns));
    std::vector<PeerId> order(others.begin(), others.end());
    std::ranges::shuffle(order, random);
    for (const PeerId peer : order) {
      Engine& engine = *group[peer].engine;
      engine.install(view);
      ASSERT_TRUE(engine.average_status());
      if (engine.average_status() == Errc::ok) {
        ++succeeded;
        EXPECT_EQ(means[peer], mean(vectors, all(group)));
      } else {
        EXPECT_EQ(engine.average_status(), Errc::peer_gone);
      }
      engine.average({vectors[peer], means[peer]});
      for (int some = 0; some < 5; ++some)
        for (const PeerId other : others) ASSERT_TRUE(group[other].engine->step());
    }
    success_counts.insert(succeeded);
    drive(group, others, 9);
    for (const PeerId peer : others) {
      ASSERT_EQ(group[peer].engine->average_status(), Errc::ok) << "killed after " << turns << " turns";
      EXPECT_EQ(means[peer], mean(vectors, others)) << "killed after " << turns << " turns";
    }
  }
  EXPECT_TRUE(success_counts.contains(0)) << "no failure occurred during the average";
  EXPECT_TRUE(success_counts.contains(n - 1)) << "no failure occurred after the average";
}

TEST(PipelinedAllReduce, CanBeRetriedAfterFailure) {
  expect_retry_after_failure(5, 1500, 50);
  expect_retry_after_failure(34, 15000, 1500);
}

TEST(PipelinedAllReduce, RejectsSizeMismatch) {
  const auto topology = graph("ring", 3);
  EngineGroup group(*topology, {.dimension = 64});
  Vectors vectors = numbers(3, 12);
  Vectors means(3, std::vector<float>(12));
  for (PeerId peer = 0; peer < 2; ++peer) group[peer].engine->average({vectors[peer], means[peer]});
  group[2].engine->average({std::span(vectors[2]).first(6), std::span(means[2]).first(6)});
  std::string message;
  for (int turn = 0; turn < 100 && message.empty(); ++turn)
    for (PeerId peer = 0; peer < 3; ++peer)
      if (const auto stepped = group[peer].engine->step(); !stepped) message = stepped.error().message;
  EXPECT_NE(message.find("a vector of a different size"), std::string::npos) << message;
}

}  // namespace
}  // namespace gossamer::pipelined_all_reduce_test
