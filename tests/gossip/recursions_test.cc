// Compares algorithms step by step with their papers' equations, evaluated in fp64 with independent codecs on
// a random graph.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <vector>

#include "gossip/mixers/mixer_state.pb.h"
#include "tests/base/saved_state.h"
#include "tests/gossip/training.h"

namespace gossamer::recursions_test {
namespace {

using namespace testing_support;

constexpr std::size_t kPeers = 10, kSize = 12;
constexpr double kEta = 0.1;
constexpr int kSteps = 60;
constexpr double kNear = 1e-5;  // tolerance for parameters of magnitude 1 to 5

using Vector = std::vector<double>;
using Codec = std::function<Vector(const Vector&)>;

// Keeps the 3 largest elements.
Vector top_3(const Vector& x) {
  std::vector<std::size_t> order(x.size());
  std::iota(order.begin(), order.end(), 0u);
  std::sort(order.begin(), order.end(),
            [&](std::size_t a, std::size_t b) { return std::abs(x[a]) > std::abs(x[b]); });
  Vector kept(x.size());
  for (int k = 0; k < 3; ++k) kept[order[k]] = x[order[k]];
  return kept;
}
const CompressionOptions kTop3{.codec = CodecId::top_k, .ratio = 0.25};

// Symmetric int8 quantization.
Vector bytes(const Vector& x) {
  double largest = 0;
  for (const double value : x) largest = std::max(largest, std::abs(value));
  Vector rounded(x.size());
  for (std::size_t i = 0; i < x.size() && largest > 0; ++i)
    rounded[i] = std::nearbyint(x[i] * 127 / largest) * largest / 127;
  return rounded;
}
const CompressionOptions kBytes{.codec = CodecId::int8};

Matrix each(const Codec& codec, const Matrix& x) {
  Matrix coded;
  for (const Vector& one : x) coded.push_back(codec(one));
  return coded;
}

// Dense mixing matrix.
struct Graph {
  std::unique_ptr<Topology> topology = graph("erdos-renyi", kPeers);
  Matrix w = Matrix(kPeers, Vector(kPeers));

  Graph() {
    for (PeerId i = 0; i < kPeers; ++i) {
      const Neighbourhood edges = topology->at(0, i);
      w[i][i] = edges.self_weight;
      for (const Edge& edge : edges.in) w[i][edge.peer] = edge.weight;
    }
  }
  Matrix operator*(const Matrix& x) const {
    Matrix y(x.size(), Vector(kSize));
    for (std::size_t i = 0; i < kPeers; ++i)
      for (std::size_t j = 0; j < kPeers; ++j)
        for (std::size_t k = 0; k < kSize; ++k) y[i][k] += w[i][j] * x[j][k];
    return y;
  }
};

// Creates a network whose peers share an initial model.
std::unique_ptr<Network> started(const Graph& graph, NetworkOptions options) {
  options.dimension = kSize;
  auto network = std::make_unique<Network>(*graph.topology, options);
  std::vector<float> common(kSize);
  for (std::size_t i = 0; i < kSize; ++i) common[i] = static_cast<float>(std::cos(2. * i));
  for (PeerId p = 0; p < kPeers; ++p) {
    network->model(p) = common;
    network->mixer(p).start(common);
  }
  return network;
}

// Trains the network and compares it with the reference update `step`.
void compare(Network& network, const std::function<void(Matrix& x, int t)>& step) {
  Matrix x = models(network);
  for (int t = 0; t < kSteps; ++t) {
    step(x, t);
    train(network, 1, kEta);
    ASSERT_LT(largest_difference(models(network), x), kNear) << "step " << t;
  }
  EXPECT_GT(largest_difference(x, Matrix(kPeers, x[0])), 0.01) << "the peers must differ";
}

// x_half = W x - eta g;  x += C(x_half - x)
TEST(DcdPsgd, MatchesReference) {
  const Graph graph;
  const auto network = started(graph, {.algorithm = "dcd-psgd", .compression = kTop3});
  compare(*network, [&](Matrix& x, int) {
    const Matrix half = plus(graph * x, -kEta, gradients_at(x));
    x = plus(x, 1, each(top_3, plus(half, -1, x)));
  });
}

// x' = W y - eta g;  z = (1 - t/2) x + t/2 x';  y = (1 - 2/t) y + 2/t C(z)
TEST(EcdPsgd, MatchesReference) {
  const Graph graph;
  const auto network = started(graph, {.algorithm = "ecd-psgd", .compression = kBytes});
  Matrix y = models(*network);
  compare(*network, [&](Matrix& x, int step) {
    const double t = step + 2;
    const Matrix next = plus(graph * y, -kEta, gradients_at(x));
    Matrix z = x;
    for (std::size_t p = 0; p < kPeers; ++p)
      for (std::size_t i = 0; i < kSize; ++i) z[p][i] = (1 - t / 2) * x[p][i] + t / 2 * next[p][i];
    const Matrix coded = each(bytes, z);
    for (std::size_t p = 0; p < kPeers; ++p)
      for (std::size_t i = 0; i < kSize; ++i) y[p][i] = (1 - 2 / t) * y[p][i] + 2 / t * coded[p][i];
    x = next;
  });
}

// m' = (1 - lambda) m + lambda g;  v += m' - m;  x -= eta v;  then choco's exchange of x and of v
void compare_motef(const char* algorithm, double lambda) {
  const double gamma = 0.2;
  const Graph graph;
  const auto network = started(
      graph,
      {.algorithm = algorithm, .compression = kTop3, .step_size = gamma, .adjust = [&](MixerSetup& setup) {
         setup.options["momentum"] = 1 - lambda;
       }});
  const Matrix zero(kPeers, Vector(kSize));
  Matrix m = zero, v = zero, h = models(*network), k = zero;
  compare(*network, [&](Matrix& x, int t) {
    const Matrix before = m, g = gradients_at(x);
    m = t == 0 ? g : plus(plus(m, -lambda, m), lambda, g);
    v = plus(plus(v, 1, m), -1, before);
    x = plus(x, -kEta, v);
    h = plus(h, 1, each(top_3, plus(x, -1, h)));
    k = plus(k, 1, each(top_3, plus(v, -1, k)));
    x = plus(x, gamma, plus(graph * h, -1, h));
    v = plus(v, gamma, plus(graph * k, -1, k));
  });
}
TEST(Beer, MatchesReference) { compare_motef("beer", 1); }
TEST(Motef, MatchesReference) { compare_motef("motef", 0.3); }

// Without compression and with gamma 1, BEER is gradient tracking.
TEST(Beer, MatchesGradientTrackingUncompressed) {
  const Graph graph;
  const auto beer = started(graph, {.algorithm = "beer"});
  const auto tracking = started(graph, {.algorithm = "gradient-tracking"});
  train(*beer, kSteps, kEta);
  train(*tracking, kSteps, kEta);
  EXPECT_LT(largest_difference(models(*beer), models(*tracking)), kNear);
}

// With heterogeneous objectives and top-3 compression, BEER reaches the global optimum but CHOCO does not.
TEST(Beer, ReachesGlobalOptimum) {
  const Graph graph;
  const auto error = [&](const char* algorithm) {
    const auto network = started(graph, {.algorithm = algorithm, .compression = kTop3, .step_size = 0.2});
    train(*network, 500, 0.05);
    return largest_error(*network);
  };
  EXPECT_LT(error("beer"), 1e-3);
  EXPECT_GT(error("choco-sgd"), 1e-2);
}

// h += C(x - h);  r = W h - h;  v = beta v + (1 - beta) r^2;  x += r min(1, gamma / sqrt(v / (1 - beta^t)))
TEST(AdaGossip, MatchesReference) {
  const double gamma = 0.01, beta = 0.999;
  const Graph graph;
  const auto network = started(graph, {.algorithm = "ada-gossip", .compression = kTop3, .step_size = gamma});
  Matrix h = models(*network), v(kPeers, Vector(kSize));
  compare(*network, [&](Matrix& x, int t) {
    x = plus(x, -kEta, gradients_at(x));
    h = plus(h, 1, each(top_3, plus(x, -1, h)));
    const Matrix r = plus(graph * h, -1, h);
    for (std::size_t p = 0; p < kPeers; ++p)
      for (std::size_t i = 0; i < kSize; ++i) {
        v[p][i] = beta * v[p][i] + (1 - beta) * r[p][i] * r[p][i];
        const double size = std::sqrt(v[p][i] / (1 - std::pow(beta, t + 1)));
        x[p][i] += size > gamma ? gamma / size * r[p][i] : r[p][i];
      }
  });
}

// d = (x - W (x - eta g)) / eta;  m = beta m + d;  x -= eta m
TEST(DecentLam, MatchesReference) {
  const double beta = 0.8;
  const Graph graph;
  const auto network = started(graph, {.algorithm = "decentlam", .adjust = [&](MixerSetup& setup) {
                                         setup.options["momentum"] = beta;
                                       }});
  Matrix m(kPeers, Vector(kSize));
  compare(*network, [&](Matrix& x, int) {
    const Matrix mixed = graph * plus(x, -kEta, gradients_at(x));
    for (std::size_t p = 0; p < kPeers; ++p)
      for (std::size_t i = 0; i < kSize; ++i) {
        m[p][i] = beta * m[p][i] + (x[p][i] - mixed[p][i]) / kEta;
        x[p][i] -= kEta * m[p][i];
      }
  });
}

// x_i += sum_j w_ij (y_j - y_i), where y_j = C(x_j mod B) + k B for the k that brings it closest to x_i
TEST(Moniqua, MatchesReference) {
  const double bound = 6, period = 2 * bound / (1 - 1. / 7);
  const Graph graph;
  const auto network =
      started(graph, {.algorithm = "moniqua", .compression = kBytes, .adjust = [&](MixerSetup& setup) {
                        setup.options["bound"] = bound;
                      }});
  const auto closest = [&](double value, double to) {
    return value - period * std::nearbyint((value - to) / period);
  };
  compare(*network, [&](Matrix& x, int) {
    x = plus(x, -kEta, gradients_at(x));
    Matrix small = x;
    for (Vector& one : small)
      for (double& value : one) value = closest(value, 0);
    const Matrix coded = each(bytes, small), before = x;
    for (std::size_t i = 0; i < kPeers; ++i)
      for (std::size_t j = 0; j < kPeers; ++j)
        for (std::size_t k = 0; k < kSize; ++k)
          x[i][k] +=
              graph.w[i][j] * (closest(coded[j][k], before[i][k]) - closest(coded[i][k], before[i][k]));
  });
}

// A difference beyond the bound would alias to a wrong value.
TEST(Moniqua, DetectsBoundViolation) {
  const auto pair = graph("complete", 2);
  for (const float gap : {0.9f, 1.3f, 2.3f, 4.7f, 1000.f}) {
    Network network(*pair, {.algorithm = "moniqua",
                            .compression = kBytes,
                            .dimension = 1000,
                            .adjust = [](MixerSetup& setup) { setup.options["bound"] = 1.0; }});
    network.randomise(1);
    network.model(1) = network.model(0);
    network.model(1)[700] += gap;
    const auto result = network.round();
    EXPECT_EQ(result.has_value(), gap < 1) << gap;
    if (result) continue;
    EXPECT_EQ(result.error().code, Errc::diverged);
    EXPECT_NE(result.error().message.find("mixing.bound"), std::string::npos) << result.error().message;
  }
  EXPECT_NE(rejection("moniqua", *pair, {}, [](MixerSetup& setup) { setup.options["bound"] = 0.0; }), "");
}

// x_i = (1 - m) x_i + m (x_i + x_j) / 2, with one mask m for both
TEST(SapsPsgd, PairsAverageTheSameElements) {
  const auto pairs = graph("base", kPeers);
  Network network(*pairs, {.algorithm = "saps-psgd",
                           .compression = {.codec = CodecId::random_k, .ratio = 0.1},
                           .dimension = 1000});
  std::vector<std::size_t> times(1000);  // how often each element was sent
  std::size_t met = 0;
  for (int t = 0; t < kSteps; ++t) {
    network.randomise(static_cast<std::uint64_t>(t));
    const Matrix before = models(network);
    ASSERT_TRUE(network.round());
    for (PeerId p = 0; p < kPeers; ++p) {
      const Neighbourhood edges = pairs->at(t, p);
      ASSERT_LE(edges.in.size(), 1u);
      if (edges.in.empty()) continue;
      ++met;
      const PeerId other = edges.in[0].peer;
      const double w = edges.in[0].weight;
      std::size_t sent = 0;
      for (std::size_t i = 0; i < 1000; ++i) {
        const double now = network.model(p)[i], mean = before[p][i] + w * (before[other][i] - before[p][i]);
        if (now == before[p][i]) continue;
        ASSERT_NEAR(now, mean, 1e-6);
        ASSERT_NE(network.model(other)[i], before[other][i]) << "both ends must mix an element";
        ++sent;
        ++times[i];
      }
      ASSERT_NEAR(static_cast<double>(sent), 100, 2);
    }
  }
  EXPECT_GT(met, kPeers * kSteps / 2);
  // Each of the 60 rounds samples 10 %, so only about 1000 * 0.9^60 = 2 elements are never sent.
  EXPECT_LT(std::count(times.begin(), times.end(), 0u), 20);
}

// a_i /= 2;  x_r = (a_r x_r + a_i x_i) / (a_r + a_i);  a_r += a_i
TEST(Gosgd, MatchesReference) {
  const Graph graph;
  Network network(*graph.topology, {.algorithm = "gosgd", .dimension = kSize});
  network.randomise(3);
  Matrix x = models(network);
  Vector a(kPeers, 1);
  const auto received = [&](PeerId p) { return network.engine(p).stats().payloads_received; };
  const auto push = [&](PeerId from) {
    std::vector<std::uint64_t> before;
    for (PeerId p = 0; p < kPeers; ++p) before.push_back(received(p));
    network.engine(from).publish(network.model(from), 0);
    PeerId to = kPeers;
    for (int turn = 0; turn < 10000 && to == kPeers; ++turn)
      for (PeerId p = 0; p < kPeers; ++p) {
        ASSERT_TRUE(network.engine(p).step());
        if (received(p) > before[p]) to = p;
      }
    ASSERT_LT(to, kPeers) << "the payload does not arrive";
    ASSERT_GT(graph.w[to][from], 0) << "only neighbours receive";
    a[from] /= 2;
    for (std::size_t i = 0; i < kSize; ++i)
      x[to][i] = (a[to] * x[to][i] + a[from] * x[from][i]) / (a[to] + a[from]);
    a[to] += a[from];
    for (PeerId p = 0; p < kPeers; ++p) network.engine(p).apply(network.model(p));
  };
  // A peer accepts payloads only after its first publish(), so all publish together first.
  for (PeerId p = 0; p < kPeers; ++p) network.engine(p).publish(network.model(p), 0);
  ASSERT_TRUE(network.finish());
  for (int turn = 0; turn < 200; ++turn)
    for (PeerId p = 0; p < kPeers; ++p) {
      ASSERT_TRUE(network.engine(p).step());
      network.engine(p).apply(network.model(p));
    }
  x = models(network);
  for (PeerId p = 0; p < kPeers; ++p) {
    const SavedState saved(network.mixer(p));
    const StateReader reader = saved.reader();
    a[p] = reader.message<stored::GoSgdState>("gosgd").value().weight();
  }
  EXPECT_NEAR(std::accumulate(a.begin(), a.end(), 0.), kPeers, 1e-12);
  for (int t = 0; t < kSteps; ++t) {
    const auto p = static_cast<PeerId>(7 * t % kPeers);
    for (std::size_t i = 0; i < kSize; ++i) {
      x[p][i] -= kEta * gradient_at(p, i, x[p][i]);
      float& value = network.model(p)[i];
      value -= static_cast<float>(kEta * gradient_at(p, i, value));
    }
    push(p);
    if (HasFatalFailure()) return;
    ASSERT_LT(largest_difference(models(network), x), kNear) << "step " << t;
  }
}

// x -= eta W g;  in one of 8 periods x = W (x - eta g)
TEST(GossipGrad, MatchesReference) {
  const Graph graph;
  const auto network = started(graph, {.algorithm = "gossip-grad"});
  compare(*network, [&](Matrix& x, int t) {
    const Matrix g = gradients_at(x);
    x = t % 8 == 0 ? graph * plus(x, -kEta, g) : plus(x, -kEta, graph * g);
  });
}

}  // namespace
}  // namespace gossamer::recursions_test
