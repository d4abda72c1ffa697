// Tests SGP: its update equations, conservation of mass and convergence to the mean.
#include <gtest/gtest.h>

#include <cstring>

#include "gossip/mixers/mixer_state.pb.h"
#include "tests/base/saved_state.h"
#include "tests/gossip/training.h"

namespace gossamer::push_sum_test {
namespace {

using namespace testing_support;

// Returns a strongly connected directed graph with unequal out-degrees.
std::unique_ptr<Topology> irregular_digraph() {
  TopologySpec spec;
  spec.peers = 6;
  spec.weights = WeightRule::uniform;
  spec.schedule.resize(1);
  spec.schedule[0].directed = true;
  for (const auto& [from, to] : std::vector<std::pair<PeerId, PeerId>>{
           {0, 1}, {1, 2}, {2, 3}, {3, 4}, {4, 5}, {5, 0}, {0, 2}, {0, 3}, {2, 5}, {0, 5}})
    spec.schedule[0].edges.push_back({from, to, std::nullopt});
  auto topology = make_topology(spec);
  EXPECT_TRUE(topology) << topology.error().message;
  return std::move(*topology);
}

struct State {
  double weight = 0;
  std::vector<float> x, expected;
};

State state_of(const Mixer& mixer, std::size_t d) {
  const SavedState saved(mixer);
  const StateReader reader = saved.reader();
  const State state{.weight = reader.message<stored::SgpState>("sgp").value().weight(),
                    .x = saved_tensor<float>(reader, "numerator"),
                    .expected = saved_tensor<float>(reader, "expected_model")};
  EXPECT_EQ(state.x.size(), d);
  return state;
}

// Compares x, w and z of each step with a computation in fp64, on a graph that is column stochastic only.
TEST(Sgp, IsPushSumWithGradientSteps) {
  const auto topology = irregular_digraph();
  const std::size_t n = 6, d = 3;
  Network network(*topology, {.algorithm = "sgp", .dimension = d});
  network.randomise(3);
  Matrix x = models(network), w(n, {1.}), z = x;
  for (int t = 0; t < 40; ++t) {
    local_step(network, 0.05);
    ASSERT_TRUE(network.round());
    x = plus(x, -0.05, gradients_at(z));
    x = mix(*topology, t, x);
    w = mix(*topology, t, w);
    for (PeerId p = 0; p < n; ++p)
      for (std::size_t i = 0; i < d; ++i) z[p][i] = x[p][i] / w[p][0];
    ASSERT_LT(largest_difference(models(network), z), 2e-5) << t;
    for (PeerId p = 0; p < n; ++p) ASSERT_NEAR(state_of(network.mixer(p), d).weight, w[p][0], 1e-12);
  }
}

TEST(Sgp, ConvergesWithColumnStochasticWeights) {
  const auto topology = irregular_digraph();
  EXPECT_NE(rejection("d-psgd", *topology).find("requires row-stochastic weights"), std::string::npos);
  Network network(*topology, {.algorithm = "sgp", .dimension = 20});
  network.randomise(4);
  const auto mean = network.mean();
  for (int t = 0; t < 200; ++t) ASSERT_TRUE(network.round());
  EXPECT_LT(network.spread(mean), 1e-9);
  double total = 0;
  bool uneven = false;
  for (PeerId p = 0; p < 6; ++p) {
    const double weight = state_of(network.mixer(p), 20).weight;
    EXPECT_GT(weight, 0);
    uneven |= std::abs(weight - 1) > 0.1;
    total += weight;
  }
  EXPECT_NEAR(total, 6, 1e-12);
  EXPECT_TRUE(uneven) << "the test requires unequal weights";
}

TEST(Sgp, MatchesDpsgdWhenDoublyStochastic) {
  const auto topology = graph("one-peer-exponential", 8);
  Network push(*topology, {.algorithm = "sgp", .dimension = 30}),
      plain(*topology, {.algorithm = "d-psgd", .dimension = 30});
  push.randomise(5);
  plain.randomise(5);
  for (int t = 0; t < 25; ++t) {
    train(push, 1, 0.1);
    train(plain, 1, 0.1);
    ASSERT_LT(largest_difference(models(push), models(plain)), 2e-5) << t;
  }
  for (PeerId p = 0; p < 8; ++p) EXPECT_EQ(state_of(push.mixer(p), 30).weight, 1.) << "halves are exact";
}

// Counts the mass of payloads in flight.
struct InFlight {
  double weight = 0;
  std::vector<double> x;
};

class Counted final : public Mixer {
 public:
  Counted(std::unique_ptr<Mixer> inner, InFlight* flight) : inner_(std::move(inner)), flight_(flight) {}
  std::string_view name() const override { return inner_->name(); }
  MixerTraits traits() const override { return inner_->traits(); }
  std::size_t payload_capacity() const override { return inner_->payload_capacity(); }
  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    return inner_->begin(stream, info, snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    auto encoded = inner_->encode(stream, info, what, out);
    for (const Edge& edge : info.edges->out) count(out.data(), edge.weight);
    return encoded;
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals)
      for (const Edge& edge : info.edges->in)
        if (edge.peer == arrival.from) count(arrival.bytes.data(), -edge.weight);
    return inner_->arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    return inner_->result(stream, info, add);
  }
  void save(const StateWriter& writer) const override { inner_->save(writer); }

 private:
  void count(const std::byte* payload, double share) {
    double weight;
    std::memcpy(&weight, payload, sizeof weight);
    flight_->weight += share * weight;
    for (std::size_t i = 0; i < flight_->x.size(); ++i) {
      float x;
      std::memcpy(&x, payload + sizeof weight + i * sizeof x, sizeof x);
      flight_->x[i] += share * x;
    }
  }
  std::unique_ptr<Mixer> inner_;
  InFlight* flight_;
};

// With overlapping rounds, the mass of all peers and payloads always equals the initial mass plus all local
// steps.
TEST(Sgp, NoMassIsLostWhileRoundsOverlap) {
  const std::size_t d = 4;
  const auto topology = irregular_digraph();
  InFlight flight{.x = std::vector<double>(d)};
  Network network(*topology, {.dimension = d, .max_open_rounds = 3, .make = [&](const MixerSetup& setup) {
                                return std::make_unique<Counted>(make_mixer("sgp", setup).value(), &flight);
                              }});
  network.randomise(6);
  Random random(9, Purpose::test);
  std::vector<double> mass(d);
  for (PeerId p = 0; p < 6; ++p)
    for (std::size_t i = 0; i < d; ++i) mass[i] += network.model(p)[i];
  for (PeerId p = 0; p < 6; ++p) network.engine(p).publish(network.model(p), 0);
  bool something_in_flight = false;
  std::size_t overlapped = 0;
  for (int turn = 0; turn < 6000; ++turn) {
    const auto p = static_cast<PeerId>(random.below(6));
    Engine& engine = network.engine(p);
    ASSERT_TRUE(engine.step());
    if (engine.can_publish() && random.below(3) == 0) {
      engine.apply(network.model(p));
      for (std::size_t i = 0; i < d; ++i) {
        const auto step = static_cast<float>(0.01 * random.normal());
        const float before = network.model(p)[i];
        network.model(p)[i] += step;
        mass[i] += static_cast<double>(network.model(p)[i]) - before;
      }
      engine.publish(network.model(p), 0);
      overlapped += engine.open_rounds() > 1;
    }
    double weight = flight.weight;
    std::vector<double> x = flight.x;
    for (PeerId q = 0; q < 6; ++q) {
      const State state = state_of(network.mixer(q), d);
      weight += state.weight;
      for (std::size_t i = 0; i < d; ++i) x[i] += state.x[i];
    }
    something_in_flight |= flight.weight > 0.1;
    ASSERT_NEAR(weight, 6, 1e-9) << turn;
    for (std::size_t i = 0; i < d; ++i) ASSERT_NEAR(x[i], mass[i], 2e-4) << turn;
  }
  EXPECT_TRUE(something_in_flight);
  EXPECT_GT(overlapped, 100u);
  // Advance all peers to the fastest peer's round.
  Round last = 0;
  for (PeerId p = 0; p < 6; ++p) last = std::max(last, network.engine(p).next_round());
  for (int turn = 0; turn < 2000; ++turn) {
    Engine& engine = network.engine(turn % 6);
    ASSERT_TRUE(engine.step());
    if (!engine.can_publish() || engine.next_round() == last) continue;
    engine.apply(network.model(turn % 6));
    engine.publish(network.model(turn % 6), 0);
  }
  ASSERT_TRUE(network.finish());
  EXPECT_NEAR(flight.weight, 0, 1e-9) << "no mass may be in flight once all rounds have closed";
}

TEST(Sgp, RoundedPayloadsKeepTheMass) {
  const auto topology = irregular_digraph();
  Network network(*topology, {.algorithm = "sgp", .compression = {.codec = CodecId::bf16}, .dimension = 40});
  network.randomise(7);
  std::vector<double> before(40), after(40);
  for (PeerId p = 0; p < 6; ++p)
    for (std::size_t i = 0; i < 40; ++i) before[i] += network.model(p)[i];
  for (int t = 0; t < 100; ++t) ASSERT_TRUE(network.round());
  for (PeerId p = 0; p < 6; ++p)
    for (std::size_t i = 0; i < 40; ++i) after[i] += state_of(network.mixer(p), 40).x[i];
  for (std::size_t i = 0; i < 40; ++i) EXPECT_NEAR(after[i], before[i], 1e-4);
}

// 1/3 is not exact in float. Products in float would add 3e-8 of the mass in every round.
TEST(Sgp, InexactWeightsConserveMass) {
  const auto topology = graph("ring", 9);
  Network network(*topology, {.algorithm = "sgp", .dimension = 1});
  for (PeerId p = 0; p < 9; ++p) network.model(p) = {1000.f + p};
  for (int t = 0; t < 600; ++t) ASSERT_TRUE(network.round());
  for (PeerId p = 0; p < 9; ++p) EXPECT_NEAR(network.model(p)[0], 1004, 0.004);
}

TEST(Sgp, ResumesBitwise) {
  const auto topology = irregular_digraph();
  Network straight(*topology, {.algorithm = "sgp", .dimension = 8}),
      resumed(*topology, {.algorithm = "sgp", .dimension = 8});
  straight.randomise(8);
  train(straight, 12, 0.1);
  for (PeerId p = 0; p < 6; ++p) {
    const SavedState saved(straight.mixer(p));
    const StateReader reader = saved.reader();
    ASSERT_TRUE(resumed.mixer(p).load(reader));
    resumed.model(p) = straight.model(p);
    const StateReader cut = saved.truncated().back();
    Network other(*topology, {.algorithm = "sgp", .dimension = 8});
    EXPECT_FALSE(other.mixer(p).load(cut));
  }
  train(straight, 12, 0.1);
  train(resumed, 12, 0.1);
  for (PeerId p = 0; p < 6; ++p) EXPECT_EQ(straight.model(p), resumed.model(p));
}

}  // namespace
}  // namespace gossamer::push_sum_test
