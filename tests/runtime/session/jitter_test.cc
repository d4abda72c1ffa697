// Checks algorithm invariants, such as mean preservation, over many loopback exchanges with random delays in
// the training and engine threads.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cmath>
#include <string>
#include <thread>
#include <vector>

#include "base/random.h"
#include "runtime/group/data_plane/engine_driver.h"
#include "tests/gossip/network.h"
#include "tests/simulator/wrong_mixer.h"
#include "topologies/topology_spec.h"

namespace gossamer::jitter_test {
namespace {

using testing_support::Network;
using testing_support::NetworkOptions;

constexpr std::size_t kDimension = 8;
constexpr double kNoise = 0.2;
constexpr double kStep = 1e-2;                        // so that corrections stay large and the mean moves
constexpr auto kTimeout = std::chrono::seconds(120);  // of one wait, so that a slow run is not a hang

// Usually returns immediately, sometimes yields and rarely sleeps.
void random_delay(Random& random) {
  const auto choice = random.below(64);
  if (choice == 0) {
    std::this_thread::sleep_for(std::chrono::microseconds(random.below(200)));
  } else if (choice < 12) {
    std::this_thread::yield();
  }
}

// Adds random delays to a mixer.
class DelayedMixer final : public testing_support::ForwardingMixer {
 public:
  // With `drops_one`, discards the first correction after the 100th that has an element of at least 0.25.
  DelayedMixer(std::unique_ptr<Mixer> inner, PeerId self, bool drops_one)
      : ForwardingMixer(std::move(inner)), random_(11, Purpose::test, self), drops_one_(drops_one) {}
  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    random_delay(random_);
    return inner_->begin(stream, info, snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    random_delay(random_);
    auto encoded = inner_->encode(stream, info, what, out);
    random_delay(random_);
    return encoded;
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    random_delay(random_);
    auto plan = inner_->arrived(stream, info, arrivals);
    random_delay(random_);
    return plan;
  }
  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    const std::vector<float> before(vector.begin(), vector.end());
    random_delay(random_);
    auto plan = inner_->mix(stream, info, arrivals, vector);
    random_delay(random_);

    const auto is_close = [](float a, float b) { return std::abs(a - b) < 0.25f; };
    if (drops_one_ && ++corrections_ > 100 && !std::ranges::equal(before, vector, is_close)) {
      std::ranges::copy(before, vector.begin());
      drops_one_ = false;
    }
    return plan;
  }

 private:
  Random random_;
  bool drops_one_;
  std::uint64_t corrections_ = 0;
};

struct Kind {
  std::string label, algorithm;
  TopologySpec graph;
  std::size_t max_open_rounds = 1;
  CompressionOptions compression = {};
  double step_size = 1;
};
void PrintTo(const Kind& kind, std::ostream* out) { *out << kind.label; }

TopologySpec uneven() {
  GraphSpec graph{.directed = true};
  for (const auto& [from, to] :
       std::vector<std::pair<PeerId, PeerId>>{{0, 1}, {1, 2}, {2, 3}, {3, 4}, {4, 5}, {5, 0}, {0, 3}, {4, 1}})
    graph.edges.push_back({.from = from, .to = to});
  TopologySpec spec{.peers = 6};
  spec.schedule = {graph};
  return spec;
}

std::vector<Kind> kinds() {
  return {{"ad_psgd_on_an_odd_ring", "ad-psgd", family_spec("ring", 5)},
          {"ad_psgd_on_a_complete_graph", "ad-psgd", family_spec("complete", 6)},
          {"choco_per_edge",
           "choco-sgd",
           family_spec("one-peer-hypercube", 8),
           1,
           {.codec = CodecId::top_k, .ratio = 0.25},
           0.3},
          {"push_sum", "sgp", uneven()},
          {"overlapped_push_sum", "sgp", uneven(), 4}};
}

struct Invariants {
  std::uint64_t exchanges = 0;
  double drift = 0;                   // relative error of the sum of all models, in the worst coordinate
  double weights = 0;                 // sum of the push-sum weights
  std::size_t diverged_replicas = 0;  // replicas that differ between both ends
};

// Trains until `wanted` payloads have been exchanged.
Invariants exchange(const Kind& kind, std::uint64_t wanted, bool drops_one = false) {
  const auto topology = make_topology(kind.graph).value();
  const std::size_t n = topology->peer_count();
  const Layout layout = Layout::flat(kDimension);
  Network network(*topology, {.compression = kind.compression,
                              .dimension = kDimension,
                              .max_open_rounds = kind.max_open_rounds,
                              .make = [&](const MixerSetup& setup) -> std::unique_ptr<Mixer> {
                                MixerSetup ours = setup;
                                ours.options["step_size"] = kind.step_size;
                                ours.verify_replicas = kind.algorithm == "choco-sgd";
                                return std::make_unique<DelayedMixer>(
                                    make_mixer(kind.algorithm, ours).value(), setup.self,
                                    drops_one && setup.self == 2);
                              }});
  network.randomise(5);
  const bool asynchronous = network.mixer(0).traits().asynchronous, push_sum = kind.algorithm == "sgp";
  std::vector<std::vector<double>> trained(n);  // initial model plus local updates
  for (PeerId p = 0; p < n; ++p) trained[p].assign(network.model(p).begin(), network.model(p).end());
  const SteadyClock clock;
  std::vector<std::unique_ptr<EngineDriver>> drivers;
  for (PeerId p = 0; p < n; ++p)
    drivers.push_back(std::make_unique<EngineDriver>(DriverSetup{
        .engine = network.engine(p), .fabric = network.fabric(p), .clock = clock, .background = true}));

  // Synchronous peers must run the same number of rounds, so count rounds instead of payloads.
  std::uint64_t each = wanted / n;
  if (!asynchronous) {
    std::size_t sent = 0;
    for (PeerId p = 0; p < n; ++p) sent += topology->at(0, p).out.size();
    each = wanted / sent;
  }
  std::atomic<std::size_t> ready{0};
  std::atomic<bool> failed{false};
  const auto run = [&](PeerId self) -> Result<> {
    Random random(12, Purpose::test, self);
    Engine& engine = network.engine(self);
    EngineDriver& driver = *drivers[self];
    auto& model = network.model(self);
    const auto wait_for = [&](auto&& holds) -> Result<> {
      const auto until = std::chrono::steady_clock::now() + kTimeout;
      auto guard = driver.lock();
      while (!holds()) {
        if (failed || std::chrono::steady_clock::now() > until) return fail(Errc::timed_out, "no progress");
        GOSSAMER_TRY(driver.wait(guard, std::nullopt));
      }
      return {};
    };
    for (;;) {
      random_delay(random);
      GOSSAMER_TRY(wait_for([&] { return engine.can_publish(); }));
      {
        auto guard = driver.lock();
        if (engine.next_round() >= each) break;
        for (std::size_t i = 0; i < kDimension; ++i) {
          const float before = model[i];
          model[i] += static_cast<float>(kStep + kNoise * random.normal());
          trained[self][i] += static_cast<double>(model[i]) - before;
        }
        engine.apply(model);
        engine.publish(model, 0);
        GOSSAMER_TRY(driver.progress(guard));
      }
    }
    GOSSAMER_TRY(wait_for([&] { return engine.open_rounds() == 0; }));
    ++ready;
    // Until all peers are ready, other peers may still send requests.
    while (ready < n) {
      if (failed) return fail(Errc::interrupted, "another peer failed");
      {
        auto guard = driver.lock();
        GOSSAMER_TRY(driver.progress(guard));
      }
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    return wait_for([&] { return engine.drained(); });
  };
  std::vector<std::thread> trainers;
  std::vector<std::string> errors(n);
  for (PeerId p = 0; p < n; ++p)
    trainers.emplace_back([&, p] {
      if (const auto done = run(p); !done) {
        errors[p] = done.error().message;
        failed = true;
      }
    });
  for (std::thread& trainer : trainers) trainer.join();
  drivers.clear();
  for (PeerId p = 0; p < n; ++p) EXPECT_EQ(errors[p], "") << "peer " << p;

  Invariants invariants;
  std::vector<double> expected(kDimension), sum(kDimension);
  for (PeerId p = 0; p < n; ++p) {
    network.engine(p).apply(network.model(p));
    const EngineStats& stats = network.engine(p).stats();
    invariants.exchanges += asynchronous ? stats.rounds : stats.payloads_received;
    const auto mass = network.mixer(p).mass();
    for (std::size_t i = 0; i < kDimension; ++i) {
      expected[i] += trained[p][i];
      sum[i] += push_sum && mass ? mass->x[i] : network.model(p)[i];
    }
    if (mass) invariants.weights += mass->weight;
    for (const PeerId q : potential_neighbours(*topology, p)) {
      const auto here = network.mixer(p).replica(q, Replica::own),
                 there = network.mixer(q).replica(p, Replica::theirs);
      invariants.diverged_replicas += !std::equal(here.begin(), here.end(), there.begin(), there.end());
      EXPECT_EQ(here.size(), kind.algorithm == "choco-sgd" ? kDimension : 0);
    }
  }
  for (std::size_t i = 0; i < kDimension; ++i) {
    EXPECT_GT(std::abs(expected[i]), 1) << "the relative error needs a non-zero sum";
    invariants.drift = std::max(invariants.drift, std::abs(sum[i] / expected[i] - 1));
  }
  return invariants;
}

void expect_invariants(const Kind& kind, std::uint64_t wanted) {
  const Invariants invariants = exchange(kind, wanted);
  EXPECT_GE(invariants.exchanges, wanted - wanted / 100);
  EXPECT_LT(invariants.drift, 2e-5);
  EXPECT_EQ(invariants.diverged_replicas, 0u);
  if (kind.algorithm == "sgp") {
    EXPECT_NEAR(invariants.weights, static_cast<double>(kind.graph.peers), 1e-8);
  }
}

class Jitter : public ::testing::TestWithParam<Kind> {};
TEST_P(Jitter, PreservesInvariants) { expect_invariants(GetParam(), 10'000); }

class LongJitter : public ::testing::TestWithParam<Kind> {};
TEST_P(LongJitter, PreservesInvariants) { expect_invariants(GetParam(), 100'000); }

// The ignored correction leaves an error of 0.25 in the sum of all models. The sum stays below 1,500,
// because 5 peers take at most 9 steps of 0.01 in each of 2,000 rounds.
TEST(JitterControl, DetectsOneDroppedCorrection) {
  EXPECT_GT(exchange(kinds().front(), 10'000, true).drift, 1e-4);
}

INSTANTIATE_TEST_SUITE_P(, Jitter, ::testing::ValuesIn(kinds()),
                         [](const auto& info) { return info.param.label; });
INSTANTIATE_TEST_SUITE_P(, LongJitter, ::testing::ValuesIn(kinds()),
                         [](const auto& info) { return info.param.label; });

}  // namespace
}  // namespace gossamer::jitter_test
