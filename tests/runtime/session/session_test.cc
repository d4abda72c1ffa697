// Compares Sessions with the equations of the algorithms. Each peer has its own training loop.
#include "runtime/session/session.h"

#include <gtest/gtest.h>

#include <atomic>
#include <cmath>
#include <cstring>
#include <mutex>

#include "kernels/vector.h"
#include "runtime/config/run_config.h"
#include "tests/runtime/session/sessions.h"
#include "trainer/optimizer.h"

namespace gossamer::session_test {
namespace {

using testing_support::exchange_of;
using testing_support::must_run;
using testing_support::run_peers;

// Each peer pulls its model towards a point that changes with every step: f(x) = 1/2 |x - centre(step)|^2.
float centre(PeerId peer, std::uint64_t step, std::size_t i) {
  return std::sin(static_cast<float>(7 * peer + 3 * step + i));
}

constexpr double kLr = 0.1;

struct Loop {
  std::uint64_t steps = 20;
  OptimizerOptions optimizer = {.learning_rate = kLr};
};

std::vector<std::vector<float>> train(const ExchangeOptions& exchange, std::size_t dimension,
                                      const Loop& loop) {
  std::vector<std::vector<float>> models(exchange.topology.peers);
  const auto body = [&](ExchangeSession& session) -> Result<> {
    std::vector<float> memory(dimension), gradient(dimension);
    std::span<float> model = memory;
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY_ASSIGN(const auto optimizer, make_optimizer(loop.optimizer, dimension));
    Stream stream;
    const double lr = loop.optimizer.learning_rate;
    for (std::uint64_t step = 0; step < loop.steps; ++step) {
      for (std::size_t i = 0; i < dimension; ++i)
        gradient[i] = model[i] - centre(session.group().rank(), step, i);
      GOSSAMER_TRY(session.gradient(std::span(gradient), lr));
      optimizer->begin(lr);
      optimizer->apply(stream, 0, gradient, model);
      GOSSAMER_TRY(session.exchange(model, lr));
    }
    GOSSAMER_TRY(session.finish(model, lr));
    models[session.group().rank()] = memory;
    return session.leave();
  };
  must_run(exchange, dimension, body);
  return models;
}

double difference(const std::vector<float>& a, const std::vector<float>& b) {
  EXPECT_EQ(a.size(), b.size());
  return std::sqrt(squared_distance(a, b));
}

using Matrix = std::vector<std::vector<double>>;

Matrix starts(std::size_t peers, std::size_t d) { return Matrix(peers, std::vector<double>(d)); }

void expect_near(const std::vector<std::vector<float>>& got, const Matrix& wanted, double tolerance) {
  ASSERT_EQ(got.size(), wanted.size());
  for (std::size_t p = 0; p < got.size(); ++p)
    for (std::size_t i = 0; i < got[p].size(); ++i)
      ASSERT_NEAR(got[p][i], wanted[p][i], tolerance) << "peer " << p << " element " << i;
}

Matrix mix_ring(const Matrix& x) {
  Matrix y = x;
  const std::size_t n = x.size();
  for (std::size_t p = 0; p < n; ++p)
    for (std::size_t i = 0; i < x[p].size(); ++i)
      y[p][i] = (x[(p + n - 1) % n][i] + x[p][i] + x[(p + 1) % n][i]) / 3;
  return y;
}

Matrix step(const Matrix& at, const Matrix& x, std::uint64_t t) {
  Matrix y = x;
  for (std::size_t p = 0; p < x.size(); ++p)
    for (std::size_t i = 0; i < x[p].size(); ++i)
      y[p][i] -= kLr * (at[p][i] - centre(static_cast<PeerId>(p), t, i));
  return y;
}

TEST(Session, AdaptThenCombineIsStepThenMix) {
  Matrix x = starts(5, 4);
  for (std::uint64_t t = 0; t < 20; ++t) x = mix_ring(step(x, x, t));
  expect_near(train(exchange_of("d-psgd", "ring", 5), 4, {}), x, 1e-5);
}

// Expects x_{t+1} = W x_t - lr g(x_t), where the gradient is computed before mixing. finish() applies the
// last exchange.
TEST(Session, CombineThenAdaptMixesTheOldModel) {
  Matrix x = starts(5, 4);
  x = step(x, x, 0);
  for (std::uint64_t t = 1; t < 20; ++t) x = step(x, mix_ring(x), t);
  x = mix_ring(x);
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 5);
  exchange.mixing.order = MixingOrder::combine_then_adapt;
  expect_near(train(exchange, 4, {}), x, 1e-5);
}

TEST(Session, DelayedMatchesCombineThenAdapt) {
  ExchangeOptions delayed = exchange_of("d-psgd", "ring", 5), ordered = delayed;
  delayed.overlap = Overlap::delayed;
  ordered.mixing.order = MixingOrder::combine_then_adapt;
  EXPECT_EQ(train(delayed, 4, {}), train(ordered, 4, {}));
}

TEST(Session, LocalStepsExchangeEveryHSteps) {
  Matrix x = starts(5, 4);
  for (std::uint64_t t = 0; t < 20; ++t) {
    x = step(x, x, t);
    if (t % 4 == 3) x = mix_ring(x);
  }
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 5);
  exchange.synchronization.local_steps = 4;
  expect_near(train(exchange, 4, {}), x, 1e-5);
}

TEST(Session, LocalStepsMayChange) {
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
  exchange.synchronization.local_steps = 3;
  must_run(exchange, 2, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(2);
    EXPECT_EQ(session.set_local_steps(2).error().code, Errc::invalid_argument) << "before start()";
    GOSSAMER_TRY(session.start(model));
    EXPECT_EQ(session.set_local_steps(0).error().code, Errc::invalid_argument);
    std::string exchanges;
    for (int step = 0; step < 10; ++step) {
      if (step == 4) GOSSAMER_TRY(session.set_local_steps(2));  // the new interval starts at this step
      GOSSAMER_TRY(session.exchange(std::span(model), kLr));
      exchanges += session.exchanged() ? 'x' : '-';
    }
    EXPECT_EQ(exchanges, "--x--x-x-x");
    EXPECT_EQ(session.stats().rounds, 4u);
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    return session.leave();
  });
  must_run(exchange_of("all-reduce", "ring", 2), 2, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(2);
    GOSSAMER_TRY(session.start(model));
    EXPECT_FALSE(session.set_local_steps(2)) << "gradients are exchanged in every step";
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    return session.leave();
  });
}

// On a complete graph, D-PSGD is equivalent to SGD on the average gradient.
TEST(Session, DpsgdOnACompleteGraphIsAveragedSgd) {
  const std::size_t n = 4, d = 6;
  std::vector<double> x(d);
  for (std::uint64_t t = 0; t < 30; ++t)
    for (std::size_t i = 0; i < d; ++i) {
      double gradient = 0;
      for (PeerId p = 0; p < n; ++p) gradient += (x[i] - centre(p, t, i)) / n;
      x[i] -= kLr * gradient;
    }
  expect_near(train(exchange_of("d-psgd", "complete", n), d, {.steps = 30}), Matrix(n, x), 1e-5);
}

// With any optimizer, all-reduce equals a single peer that gets the average of all gradients.
class AllReduceOptimizers : public ::testing::TestWithParam<OptimizerOptions> {};
INSTANTIATE_TEST_SUITE_P(
    Optimizers, AllReduceOptimizers,
    ::testing::Values(OptimizerOptions{.learning_rate = kLr},
                      OptimizerOptions{.learning_rate = kLr, .momentum = 0.9, .nesterov = true},
                      OptimizerOptions{.name = "adamw", .learning_rate = 0.01, .weight_decay = 0.1}));

TEST_P(AllReduceOptimizers, EqualsOneBigBatch) {
  const std::size_t n = 4, d = 6;
  const auto optimizer = make_optimizer(GetParam(), d).value();
  Stream stream;
  std::vector<float> x(d), gradient(d);
  for (std::uint64_t t = 0; t < 30; ++t) {
    for (std::size_t i = 0; i < d; ++i) {
      double sum = 0;
      for (PeerId p = 0; p < n; ++p) sum += x[i] - centre(p, t, i);
      gradient[i] = static_cast<float>(sum / n);
    }
    optimizer->begin(GetParam().learning_rate);
    optimizer->apply(stream, 0, gradient, x);
  }
  const auto models =
      train(exchange_of("all-reduce", "complete", n), d, {.steps = 30, .optimizer = GetParam()});
  for (const auto& model : models) {
    EXPECT_LT(difference(model, x), 2e-5);
    EXPECT_EQ(model, models[0]) << "replicas must be bitwise identical";
  }
}

TEST(Session, DelayedGradientsArriveOneStepLate) {
  const std::size_t n = 3, d = 4;
  std::vector<double> x(d), late(d);
  for (std::uint64_t t = 0; t < 12; ++t) {
    std::vector<double> average(d);
    for (std::size_t i = 0; i < d; ++i)
      for (PeerId p = 0; p < n; ++p) average[i] += (x[i] - centre(p, t, i)) / n;
    for (std::size_t i = 0; i < d; ++i) x[i] -= kLr * late[i];
    late = average;
  }
  ExchangeOptions exchange = exchange_of("all-reduce", "complete", n);
  exchange.overlap = Overlap::delayed;
  expect_near(train(exchange, d, {.steps = 12}), Matrix(n, x), 1e-5);
}

TEST(Session, OnePeerIsSgd) {
  std::vector<double> x(4);
  for (std::uint64_t t = 0; t < 25; ++t)
    for (std::size_t i = 0; i < 4; ++i) x[i] -= kLr * (x[i] - centre(0, t, i));
  for (const char* algorithm : {"d-psgd", "all-reduce", "choco-sgd"})
    expect_near(train(exchange_of(algorithm, "complete", 1), 4, {.steps = 25}), {x}, 1e-5);
}

// With a consensus step size (gamma) near 0, the peers train independently.
TEST(Session, ChocoWithAVanishingGammaIsLocalSgd) {
  Matrix x = starts(4, 4);
  for (std::uint64_t t = 0; t < 20; ++t) x = step(x, x, t);
  ExchangeOptions exchange = exchange_of("choco-sgd", "ring", 4);
  exchange.mixing.options["step_size"] = 1e-9;
  expect_near(train(exchange, 4, {}), x, 1e-5);
}

// A finished peer keeps serving the others' rounds with its final model.
TEST(Session, SupportsUnevenStepCounts) {
  const std::size_t d = 3;
  for (const char* algorithm : {"d-psgd", "choco-sgd", "gradient-tracking", "ad-psgd", "all-reduce", "sgp"}) {
    ExchangeOptions exchange = exchange_of(algorithm, "ring", 4);
    if (std::string(algorithm) == "ad-psgd") exchange.synchronization.mode = Synchronization::async;
    std::vector<Round> rounds(4);
    must_run(exchange, d, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(d), gradient(d);
      GOSSAMER_TRY(session.start(model));
      for (PeerId step = 0; step < 3 + 4 * session.group().rank(); ++step) {
        for (std::size_t i = 0; i < d; ++i) gradient[i] = model[i] - centre(session.group().rank(), step, i);
        GOSSAMER_TRY(session.gradient(std::span(gradient), kLr));
        axpy(-kLr, gradient, model);
        GOSSAMER_TRY(session.exchange(std::span(model), kLr));
      }
      GOSSAMER_TRY(session.finish(std::span(model), kLr));
      rounds[session.group().rank()] = session.stats().rounds;
      return session.leave();
    });
    EXPECT_TRUE(exchange.synchronization.mode == Synchronization::async ||
                rounds == std::vector<Round>(4, 15))
        << algorithm;
  }
}

TEST(Session, StartBroadcastsModel) {
  constexpr std::size_t kFloats = 3'000'000;  // several chunks
  must_run(exchange_of("d-psgd", "ring", 3), kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(kFloats);
    for (std::size_t i = 0; i < kFloats; ++i)
      model[i] = static_cast<float>(session.group().rank() + i % 1000);
    GOSSAMER_TRY(session.start(model));
    std::size_t wrong = 0;
    for (std::size_t i = 0; i < kFloats; ++i) wrong += model[i] != static_cast<float>(i % 1000);
    EXPECT_EQ(wrong, 0u);
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    return session.leave();
  });
}

TEST(Session, AveragesBetweenSteps) {
  for (const char* algorithm : {"d-psgd", "choco-sgd", "all-reduce"})
    must_run(exchange_of(algorithm, "ring", 5), 7, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(7), mean(7), wanted(7);
      GOSSAMER_TRY(session.start(model));
      for (int step = 0; step < 3; ++step) {
        std::fill(model.begin(), model.end(), static_cast<float>(session.group().rank() * (step + 1)));
        GOSSAMER_TRY(session.average(std::span(model), std::span(mean)));
        std::fill(wanted.begin(), wanted.end(), static_cast<float>(2 * (step + 1)));
        EXPECT_EQ(mean, wanted);
        GOSSAMER_TRY(session.gradient(std::span(wanted), kLr));
        GOSSAMER_TRY(session.exchange(std::span(model), kLr));
      }
      GOSSAMER_TRY(session.finish(std::span(model), kLr));
      GOSSAMER_TRY(session.average(std::span(model), std::span(mean)));
      return session.leave();
    });
}

TEST(Session, RejectedGradientDoesNotCountForItsStep) {
  must_run(exchange_of("all-reduce", "ring", 3), 7, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(7);
    EXPECT_FALSE(session.gradient(std::span(model), kLr));  // too early
    GOSSAMER_TRY(session.start(model));
    EXPECT_FALSE(session.exchange(std::span(model), kLr));
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    return session.leave();
  });
}

// A peer that completes the average early sends requests to neighbours that have not published yet.
TEST(Session, AveragesBeforeFirstAsyncExchange) {
  for (const char* algorithm : {"ad-psgd", "parameter-server-async"}) {
    ExchangeOptions exchange = exchange_of(algorithm, "star", 3);
    exchange.synchronization.mode = Synchronization::async;
    must_run(exchange, 2, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(2, 1), mean(2);
      GOSSAMER_TRY(session.start(model));
      GOSSAMER_TRY(session.average(std::span(model), std::span(mean)));
      EXPECT_EQ(mean, model);
      if (session.group().rank() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(100));
      for (int step = 0; step < 3; ++step) GOSSAMER_TRY(session.exchange(std::span(model), kLr));
      GOSSAMER_TRY(session.finish(std::span(model), kLr));
      EXPECT_EQ(model, mean);
      return session.leave();
    });
  }
}

// Stores all events.
class Listener final : public SessionObserver {
 public:
  void event(const Event& event) override {
    const std::lock_guard lock(mutex_);
    events_.push_back(event);
  }
  std::vector<Event> events() const {
    const std::lock_guard lock(mutex_);
    return events_;
  }

 private:
  mutable std::mutex mutex_;
  std::vector<Event> events_;
};

TEST(Session, LongPauseIsReportedAsStall) {
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
  exchange.timeouts.stall = std::chrono::milliseconds(100);
  Listener listener;
  const auto reported = [&] {
    return std::ranges::any_of(listener.events(), [](const Event& event) {
      return event.kind == Event::Kind::stalled && event.text.find("for peer 1") != std::string::npos;
    });
  };
  must_run(exchange, 2,
           [&](ExchangeSession& session) -> Result<> {
             std::vector<float> model(2);
             GOSSAMER_TRY(session.start(model));
             if (session.group().rank() == 1) GOSSAMER_TRY(session.group().wait(reported));
             GOSSAMER_TRY(session.exchange(std::span(model), kLr));
             GOSSAMER_TRY(session.finish(std::span(model), kLr));
             return session.leave();
           },
           {.observer = &listener});
  EXPECT_TRUE(reported());
}

TEST(Session, UnmatchedAverageFails) {
  constexpr int kSteps = 4;
  for (const int unmatched_step : {2, kSteps}) {  // the others are still training, or have finished
    ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
    exchange.timeouts.stall = std::chrono::milliseconds(100);
    const auto results = run_peers(exchange, 2, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(2), mean(2);
      GOSSAMER_TRY(session.start(model));
      GOSSAMER_TRY(session.average(std::span(model), std::span(mean)));
      for (int step = 0; step <= kSteps; ++step) {
        if (session.group().rank() == 0 && step == unmatched_step)
          GOSSAMER_TRY(session.average(std::span(model), std::span(mean)));
        if (step < kSteps) GOSSAMER_TRY(session.exchange(std::span(model), kLr));
      }
      GOSSAMER_TRY(session.finish(std::span(model), kLr));
      return session.leave();
    });
    std::string outcome;
    for (const auto& result : results) outcome += result ? "no error\n" : result.error().message + "\n";
    EXPECT_NE(outcome.find("peer 0 called average() of 2 elements at step " + std::to_string(unmatched_step)),
              std::string::npos)
        << outcome;
    EXPECT_EQ(outcome.find("no error"), std::string::npos) << outcome;
  }
}

TEST(Session, AbortPropagatesReason) {
  const auto results =
      run_peers(exchange_of("d-psgd", "ring", 3), 2, [&](ExchangeSession& session) -> Result<> {
        std::vector<float> model(2);
        GOSSAMER_TRY(session.start(model));
        for (int step = 0;; ++step) {
          if (step == 5 && session.group().rank() == 2) return fail(Errc::diverged, "injected failure");
          GOSSAMER_TRY(session.exchange(std::span(model), kLr));
        }
      });
  for (PeerId rank : {0, 1}) {
    ASSERT_FALSE(results[rank]);
    EXPECT_EQ(results[rank].error().code, Errc::aborted);
    EXPECT_NE(results[rank].error().message.find("injected failure"), std::string::npos)
        << results[rank].error().message;
  }
}

// Emulates a broken data link that the control plane does not detect.
TEST(Session, LocalLinkFailureStopsAllPeers) {
  class : public SessionObserver {
    bool interrupted() override { return SteadyClock().now() > end_; }
    const Time end_ = SteadyClock().now() + std::chrono::seconds(20);
  } timeout;
  const auto results = run_peers(exchange_of("d-psgd", "ring", 3), 2,
                                 [&](ExchangeSession& session) -> Result<> {
                                   std::vector<float> model(2);
                                   GOSSAMER_TRY(session.start(model));
                                   for (int step = 0;; ++step) {
                                     if (step == 5 && session.group().rank() == 2)
                                       return fail(Errc::peer_gone, "peer 1 is unreachable");
                                     GOSSAMER_TRY(session.exchange(std::span(model), kLr));
                                   }
                                 },
                                 {.observer = &timeout});
  for (PeerId rank : {0, 1})
    EXPECT_NE(results[rank].error().message.find("peer 1 is unreachable"), std::string::npos)
        << results[rank].error().message;
}

TEST(Session, InvalidCallsHaveNoEffect) {
  must_run(exchange_of("d-psgd", "ring", 2), 4, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(4), other(5);
    const auto rejected = [](const auto& result) {
      return !result && result.error().code == Errc::invalid_argument;
    };
    EXPECT_TRUE(rejected(session.exchange(std::span(model), kLr)));
    EXPECT_TRUE(rejected(session.start(other)));
    GOSSAMER_TRY(session.start(model));
    EXPECT_TRUE(rejected(session.start(model)));
    EXPECT_TRUE(rejected(session.exchange(std::span(other), kLr)));
    EXPECT_TRUE(rejected(session.layerwise().publish(0, std::span(model), kLr)));
    EXPECT_TRUE(rejected(session.group().send(7, "topic", "")));
    EXPECT_TRUE(rejected(session.group().send(kAllPeers, "topic", std::string(kBroadcastLimit + 1, 'x'))));
    EXPECT_TRUE(rejected(session.group().send(0, std::string(255, 't'), "")));
    EXPECT_TRUE(rejected(session.leave()));
    const auto device = session.exchange(Vector(model.data(), 4, MemoryKind::cuda), kLr);
    EXPECT_TRUE(!device && device.error().code == Errc::unsupported);
    GOSSAMER_TRY(session.exchange(std::span(model), kLr));
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    EXPECT_TRUE(rejected(session.exchange(std::span(model), kLr)));
    return session.leave();
  });
}

TEST(Session, PendingBucketsCompleteInOrder) {
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 2);
  exchange.overlap = Overlap::layerwise;
  exchange.priority_scheduling = true;
  exchange.bucket_mib = 1e-6;
  Layout layout;
  for (const char* tensor : {"a", "b"}) layout.add(tensor, {3});
  must_run(exchange, layout, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(6, static_cast<float>(session.group().rank()));
    const auto part = [&](std::size_t i) { return std::span(model).subspan(3 * i, 3); };
    const auto rejected = [](const auto& result) {
      return !result && result.error().code == Errc::invalid_argument;
    };
    GOSSAMER_TRY(session.start(model));
    EXPECT_TRUE(rejected(session.layerwise().wait_bucket(0, part(0)))) << "there was no step";
    std::ranges::fill(model, static_cast<float>(session.group().rank()));
    std::vector<float> gradient(3);
    for (const std::size_t i : {1, 0}) {
      GOSSAMER_TRY(session.layerwise().gradient(i, std::span(gradient), kLr));
      GOSSAMER_TRY(session.layerwise().publish(i, part(i), kLr));
    }
    GOSSAMER_TRY(session.exchange(std::span(model), kLr));
    EXPECT_EQ(model, std::vector<float>(6, static_cast<float>(session.group().rank()))) << "mixed too early";
    EXPECT_TRUE(rejected(session.layerwise().wait_bucket(1, part(1))));
    GOSSAMER_TRY(session.layerwise().wait_bucket(0, part(0)));
    EXPECT_EQ(model[0], 0.5f);
    EXPECT_TRUE(rejected(session.exchange(std::span(model), kLr)));
    EXPECT_TRUE(rejected(session.finish(std::span(model), kLr)));
    GOSSAMER_TRY(session.layerwise().wait_bucket(1, part(1)));
    EXPECT_EQ(model, std::vector<float>(6, 0.5f));
    GOSSAMER_TRY(session.finish(std::span(model), kLr));
    return session.leave();
  });
}

TEST(Session, RejectsMismatchedOptions) {
  const auto port = reserve_port();
  std::vector<Result<>> results(2);
  std::vector<std::thread> threads;
  for (PeerId rank = 0; rank < 2; ++rank)
    threads.emplace_back([&, rank] {
      SessionOptions options{.rank = rank, .rendezvous = "127.0.0.1:" + std::to_string(port->number)};
      options.exchange = exchange_of("d-psgd", "ring", 2);
      options.exchange.timeouts.join = std::chrono::seconds(3);
      options.exchange.synchronization.local_steps = rank + 1;
      options.hub = std::make_shared<LoopbackHub>();
      const auto session = ExchangeSession::join(options, Layout::flat(4));
      if (!session) results[rank] = Failure(session.error());
    });
  for (std::thread& thread : threads) thread.join();
  ASSERT_FALSE(results[1]);
  EXPECT_EQ(results[1].error().code, Errc::version) << results[1].error().message;
}

// The last peer has failed and restarted, but is not a member yet.
class JoiningPeer : public ::testing::Test {
 protected:
  struct State final : ModelState {
    Vector model() override { return std::span(values); }
    std::uint64_t step() const override { return 0; }
    void set_step(std::uint64_t) override {}
    std::vector<float> values = std::vector<float>(4);
  };

  // The other peers run `work` after start().
  void begin(std::size_t peers, const std::function<Result<>(ExchangeSession&, State&)>& work) {
    const auto join = [=, this](PeerId rank) {
      SessionOptions options{.rank = rank, .rendezvous = "127.0.0.1:" + std::to_string(port_->number)};
      options.exchange = exchange_of("d-psgd", "ring", peers);
      options.exchange.membership.mode = MembershipMode::elastic;
      options.hub = hub_;
      return ExchangeSession::join(options, Layout::flat(4));
    };
    const auto stay = [=](PeerId rank) -> Result<> {
      State state;
      GOSSAMER_TRY_ASSIGN(const auto session, join(rank));
      GOSSAMER_TRY(session->start(state));
      return work(*session, state);
    };
    const PeerId last = static_cast<PeerId>(peers - 1);
    for (PeerId rank = 0; rank < last; ++rank)
      others_.emplace_back([=] {
        const auto done = stay(rank);
        EXPECT_TRUE(done) << done.error().message;
      });
    {
      State state;
      const auto first = join(last);
      ASSERT_TRUE(first && (*first)->start(state));
    }  // exits without leave()
    auto second = join(last);
    ASSERT_TRUE(second) << second.error().message;
    joining_ = std::move(*second);
    EXPECT_TRUE(joining_->group().joining());
  }
  void TearDown() override {
    for (std::thread& other : others_) other.join();
  }

  const Result<ReservedPort> port_ = reserve_port();
  const std::shared_ptr<LoopbackHub> hub_ = std::make_shared<LoopbackHub>();
  std::unique_ptr<ExchangeSession> joining_;
  std::vector<std::thread> others_;
  // The threads outlive the test body, so their flags cannot be local to it.
  std::atomic<bool> restarted_ = false, aborted_ = false, done_ = false;
};

// The members finish before they can admit the peer.
TEST_F(JoiningPeer, StopsWhenRunFinishes) {
  begin(3, [&](ExchangeSession& session, State& state) -> Result<> {
    GOSSAMER_TRY(session.group().wait([&] { return restarted_.load(); }));
    GOSSAMER_TRY(session.finish(state.model(), kLr));
    return session.leave();
  });
  ASSERT_TRUE(joining_);
  restarted_ = true;
  const Time until = SteadyClock().now() + std::chrono::seconds(20);
  const auto waited = joining_->group().wait([&] { return SteadyClock().now() > until; });
  ASSERT_FALSE(waited) << "the wait did not end";
  EXPECT_EQ(waited.error().code, Errc::finished) << waited.error().message;
}

// The aborting peer does not know of the joining peer yet, so it does not notify it.
TEST_F(JoiningPeer, SurvivesAbortOfMember) {
  begin(4, [&](ExchangeSession& session, State& state) -> Result<> {
    if (session.group().rank() == 1) {
      while (!restarted_) std::this_thread::sleep_for(std::chrono::milliseconds(1));
      session.abort({Errc::interrupted, "asked to stop"});
      aborted_ = true;
      return {};
    }
    GOSSAMER_TRY(session.group().wait([&] { return done_.load(); }));
    GOSSAMER_TRY(session.finish(state.model(), kLr));
    return session.leave();
  });
  ASSERT_TRUE(joining_);
  restarted_ = true;
  const auto outcome = joining_->group().wait([&] { return aborted_.load(); });
  EXPECT_TRUE(outcome) << outcome.error().message;
  const Time later = SteadyClock().now() + std::chrono::milliseconds(200);
  const auto waited = joining_->group().wait([&] { return SteadyClock().now() > later; });
  EXPECT_TRUE(waited) << waited.error().message;
  done_ = true;
}

}  // namespace
}  // namespace gossamer::session_test
