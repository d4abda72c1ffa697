// Compares gradient tracking, D2 and quasi-global momentum with their recursions in fp64.
#include <gtest/gtest.h>

#include <algorithm>

#include "tests/base/saved_state.h"
#include "tests/gossip/training.h"

namespace gossamer::tracking_test {
namespace {

using namespace testing_support;

constexpr double kRate = 0.2;
constexpr std::size_t kDimension = 4;

std::vector<float> vector_of(const Mixer& mixer, std::string_view name) {
  return saved_tensor<float>(SavedState(mixer).reader(), name);
}

// x' = W (x - eta y),  y' = W y + g(x') - g(x)
TEST(GradientTracking, MatchesReference) {
  const auto ring = graph("ring", 5);
  Network network(*ring, {.algorithm = "gradient-tracking", .dimension = kDimension});
  network.randomise(1);
  Matrix x = models(network), old = gradients_at(x), y = old;
  for (int t = 0; t < 30; ++t) {
    if (t > 0) {
      const Matrix g = gradients_at(x);
      y = plus(plus(mix(*ring, t, y), 1, g), -1, old);
      old = g;
    }
    x = mix(*ring, t, plus(x, -kRate, y));
    train(network, 1, kRate);
    ASSERT_LT(largest_difference(models(network), x), 2e-5) << t;
  }
}

// The sum of all trackers equals the sum of all gradients in every step.
TEST(GradientTracking, TrackersSumToGradients) {
  const auto schedule = graph("one-peer-exponential", 6);
  Network network(*schedule, {.algorithm = "gradient-tracking", .dimension = kDimension});
  network.randomise(2);
  for (int t = 0; t < 100; ++t) {
    train(network, 1, 0.05);
    for (std::size_t i = 0; i < kDimension; ++i) {
      double trackers = 0, gradients = 0;
      for (PeerId p = 0; p < 6; ++p) {
        trackers += vector_of(network.mixer(p), "tracker")[i];
        gradients += vector_of(network.mixer(p), "previous_gradient")[i];
      }
      ASSERT_NEAR(trackers, gradients, 1e-4) << t;
    }
  }
}

// With heterogeneous data and a constant learning rate, D-PSGD is biased but tracking and D2 are not.
TEST(Heterogeneity, TrackingAndD2RemoveBias) {
  const auto ring = graph("ring", 7, WeightRule::lazy);
  const auto error = [&](const char* algorithm) {
    Network network(*ring, {.algorithm = algorithm, .dimension = kDimension});
    train(network, 1500, 0.05);
    return largest_error(network);
  };
  EXPECT_LT(error("gradient-tracking"), 1e-4);
  EXPECT_LT(error("d2"), 1e-4);
  EXPECT_GT(error("d-psgd"), 1e-2);
}

// x_{t+1} = W (2 x_t - x_{t-1} - eta_t g_t + eta_{t-1} g_{t-1}), also while the rate changes.
TEST(D2, MatchesReferenceWithLrDecay) {
  const auto ring = graph("ring", 8, WeightRule::lazy);
  Network network(*ring, {.algorithm = "d2", .dimension = kDimension});
  network.randomise(3);
  Matrix x = models(network), before, step_before;
  for (int t = 0; t < 40; ++t) {
    const double rate = t < 20 ? kRate : 0.25 * kRate;
    Matrix step = gradients_at(x);
    for (auto& row : step)
      for (double& value : row) value *= rate;
    Matrix z = plus(x, -1, step);
    if (t > 0) z = plus(plus(plus(z, 1, x), -1, before), 1, step_before);
    before = x;
    step_before = step;
    x = mix(*ring, t, z);
    train(network, 1, rate);
    ASSERT_LT(largest_difference(models(network), x), 5e-5) << t;
  }
}

TEST(D2, FirstStepMatchesDpsgd) {
  const auto ring = graph("ring", 5);
  Network d2(*ring, {.algorithm = "d2", .dimension = kDimension}),
      plain(*ring, {.algorithm = "d-psgd", .dimension = kDimension});
  for (auto* network : {&d2, &plain}) {
    network->randomise(4);
    train(*network, 1, kRate);
  }
  for (PeerId p = 0; p < 5; ++p) EXPECT_EQ(d2.model(p), plain.model(p));
  train(d2, 1, kRate);
  train(plain, 1, kRate);
  EXPECT_NE(d2.model(0), plain.model(0));
}

TEST(D2, RejectsUnstableSpectrum) {
  EXPECT_EQ(rejection("d2", *graph("ring", 5)), "");
  EXPECT_EQ(rejection("d2", *graph("ring", 6, WeightRule::lazy)), "");
  const std::string even = rejection("d2", *graph("ring", 6));
  EXPECT_NE(even.find("-1/3"), std::string::npos) << even;
  EXPECT_NE(even.find("lazy"), std::string::npos) << even;
  EXPECT_NE(rejection("d2", *graph("torus", 16)), "") << "a 4 x 4 torus has the eigenvalue -3/5";
  EXPECT_NE(rejection("d2", *graph("one-peer-hypercube", 8)).find("use a static graph"), std::string::npos);
}

// d = beta m + g;  x' = W (x - eta d);  m' = beta m + (1 - beta) (x - x') / eta
TEST(QuasiGlobal, MatchesReference) {
  const auto schedule = graph("one-peer-hypercube", 8);
  const double beta = 0.8;
  Network network(*schedule, {.algorithm = "qg-dsgdm",
                              .dimension = kDimension,
                              .adjust = [&](MixerSetup& setup) { setup.options["momentum"] = beta; }});
  network.randomise(5);
  Matrix x = models(network), m(8, std::vector<double>(kDimension));
  for (int t = 0; t < 40; ++t) {
    const double rate = t < 20 ? 0.1 : 0.03;
    const Matrix d = plus(gradients_at(x), beta, m), next = mix(*schedule, t, plus(x, -rate, d));
    for (std::size_t p = 0; p < 8; ++p)
      for (std::size_t i = 0; i < kDimension; ++i)
        m[p][i] = beta * m[p][i] + (1 - beta) * (x[p][i] - next[p][i]) / rate;
    x = next;
    train(network, 1, rate);
    ASSERT_LT(largest_difference(models(network), x), 5e-5) << t;
  }
}

TEST(QuasiGlobal, MatchesDpsgdWithoutMomentum) {
  const auto ring = graph("ring", 6);
  Network quasi(*ring, {.algorithm = "qg-dsgdm", .dimension = kDimension, .adjust = [](MixerSetup& setup) {
                          setup.options["momentum"] = 0.0;
                        }});
  Network plain(*ring, {.algorithm = "d-psgd", .dimension = kDimension});
  for (auto* network : {&quasi, &plain}) {
    network->randomise(6);
    train(*network, 25, kRate);
  }
  for (PeerId p = 0; p < 6; ++p) EXPECT_EQ(quasi.model(p), plain.model(p));
}

TEST(QuasiGlobal, AccumulatesLocalSteps) {
  // A single peer does not mix. After two local steps its displacement per learning rate is the mean of both
  // directions.
  const auto alone = graph("complete", 1);
  Network network(*alone, {.algorithm = "qg-dsgdm", .dimension = 1, .adjust = [](MixerSetup& setup) {
                             setup.options["momentum"] = 0.5;
                           }});
  double x = 0, m = 0;
  for (int window = 0; window < 10; ++window) {
    double moved = 0;
    for (const double rate : {0.1, 0.3}) {
      const double d = 0.5 * m + gradient_at(0, 0, x);
      x -= rate * d;
      moved += rate * d;
      local_step(network, rate);
    }
    m = 0.5 * m + 0.5 * moved / 0.4;
    ASSERT_TRUE(network.round());
    ASSERT_NEAR(network.model(0)[0], x, 1e-5);
  }
}

TEST(QuasiGlobal, ZeroLrKeepsMomentum) {
  const auto ring = graph("ring", 4);
  Network network(*ring, {.algorithm = "qg-dsgdm", .dimension = kDimension});
  network.randomise(7);
  train(network, 3, 0.1);
  const auto before = vector_of(network.mixer(0), "momentum");
  train(network, 1, 0);
  EXPECT_EQ(vector_of(network.mixer(0), "momentum"), before);
  for (const double momentum : {-0.1, 1., std::nan("")})
    EXPECT_NE(
        rejection("qg-dsgdm", *ring, {}, [&](MixerSetup& setup) { setup.options["momentum"] = momentum; }),
        "");
}

class Resumed : public ::testing::TestWithParam<const char*> {};
INSTANTIATE_TEST_SUITE_P(Stateful, Resumed,
                         ::testing::Values("gradient-tracking", "d2", "qg-dsgdm", "relay-sgd", "deep-squeeze",
                                           "power-gossip", "dcd-psgd", "ecd-psgd", "beer", "motef",
                                           "ada-gossip", "decentlam"),
                         [](const auto& info) {
                           std::string name = info.param;
                           std::replace(name.begin(), name.end(), '-', '_');
                           return name;
                         });

TEST_P(Resumed, ResumesBitwise) {
  const auto topology = graph(std::string(GetParam()) == "relay-sgd" ? "binary-tree" : "ring", 5);
  const NetworkOptions options{.algorithm = GetParam(), .dimension = 12, .shape = {3, 4}};
  Network straight(*topology, options), resumed(*topology, options), cut_off(*topology, options);
  straight.randomise(8);
  train(straight, 7, 0.05);
  // A resumed run continues to count rounds. Here the engine starts at 0, which makes no difference on a
  // static graph.
  for (PeerId p = 0; p < 5; ++p) {
    const SavedState saved(straight.mixer(p));
    const StateReader reader = saved.reader();
    ASSERT_TRUE(resumed.mixer(p).load(reader));
    const StateReader cut = saved.truncated().back();
    EXPECT_FALSE(cut_off.mixer(p).load(cut));
    resumed.model(p) = straight.model(p);
  }
  train(straight, 7, 0.05);
  train(resumed, 7, 0.05);
  for (PeerId p = 0; p < 5; ++p) EXPECT_EQ(straight.model(p), resumed.model(p));
}

}  // namespace
}  // namespace gossamer::tracking_test
