// Tests barrier(), broadcast() and all_gather().
#include <gtest/gtest.h>

#include <atomic>

#include "tests/runtime/session/sessions.h"

namespace gossamer::collectives_test {
namespace {

using testing_support::exchange_of;
using testing_support::must_run;
using testing_support::run_peers;

std::string pattern(std::size_t size, std::size_t seed) {
  std::string bytes(size, '\0');
  for (std::size_t i = 0; i < size; ++i) bytes[i] = static_cast<char>(i % 251 + seed);
  return bytes;
}

// Runs `body` before start(), between steps and after finish().
void run_in_every_stage(const testing_support::Body& body) {
  must_run(exchange_of("d-psgd", "ring", 4), 2, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(2);
    GOSSAMER_TRY(body(session));
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY(session.exchange(std::span(model), 0));
    GOSSAMER_TRY(body(session));
    GOSSAMER_TRY(session.finish(std::span(model), 0));
    GOSSAMER_TRY(body(session));
    return session.leave();
  });
}

TEST(Collectives, BarrierWaitsForAllPeers) {
  std::atomic<int> arrived = 0;
  std::vector<int> passed(4);
  run_in_every_stage([&](ExchangeSession& session) -> Result<> {
    for (int i = 0; i < 10; ++i) {
      ++arrived;
      GOSSAMER_TRY(session.group().barrier());
      EXPECT_GE(arrived, 4 * ++passed[session.group().rank()]);
    }
    return {};
  });
}

TEST(Collectives, BroadcastsAnySize) {
  for (const std::size_t size : {0, 1, 1 << 20, (9 << 20) + 3}) {
    const std::string expected = pattern(size, 1);
    run_in_every_stage([&](ExchangeSession& session) -> Result<> {
      // Peer 1 already has the data, so the chain skips it.
      std::string bytes =
          session.group().rank() == 1 || session.group().rank() == 2 ? expected : std::string(size, '\0');
      GOSSAMER_TRY(session.group().broadcast(std::as_writable_bytes(std::span(bytes)), 2));
      EXPECT_TRUE(bytes == expected) << size;
      return {};
    });
  }
}

TEST(Collectives, GathersDifferentSizes) {
  const std::vector<std::string> inputs = {pattern(5, 0), pattern(1'500'000, 1), "", pattern(20'000, 3)};
  run_in_every_stage([&](ExchangeSession& session) -> Result<> {
    GOSSAMER_TRY_ASSIGN(const auto gathered, session.group().all_gather(inputs[session.group().rank()]));
    EXPECT_TRUE(gathered == inputs);
    return {};
  });
}

TEST(Collectives, GatherCanOmitRepeatedValues) {
  using Values = std::vector<std::string>;
  const std::string large = pattern(20'000, 3);
  const std::pair<Values, Values> cases[] = {{{"a", "a", "a", "a"}, {"a", "", "", ""}},
                                             {{"b", "a", "b", "a"}, {"b", "a", "", ""}},
                                             {{"", "a", "", "c"}, {"", "a", "", "c"}},
                                             {{"a", large, "a", large}, {"a", large, "a", large}}};
  run_in_every_stage([&](ExchangeSession& session) -> Result<> {
    for (const auto& [inputs, expected] : cases) {
      Group& group = session.group();
      GOSSAMER_TRY_ASSIGN(const Values gathered,
                          group.all_gather(inputs[group.rank()], /*omits_repeats=*/true));
      EXPECT_TRUE(gathered == expected);
    }
    return {};
  });
}

// Broadcasts share their channels with rounds that are open, or that only the sender has opened.
TEST(Collectives, BroadcastsWhileRoundsAreOpen) {
  constexpr std::size_t kFloats = 4000;
  for (const std::string mode : {"sync", "delayed", "stale", "async", "time-varying"}) {
    ExchangeOptions exchange = exchange_of(mode == "async" ? "ad-psgd" : "d-psgd",
                                           mode == "time-varying" ? "one-peer-exponential" : "ring", 5);
    exchange.buffer_mib = 1. / 128;  // many chunks per window
    if (mode == "delayed" || mode == "time-varying") exchange.overlap = Overlap::delayed;
    if (mode == "async") exchange.synchronization.mode = Synchronization::async;
    if (mode == "stale") {
      exchange.synchronization.mode = Synchronization::stale;
      exchange.synchronization.stale = 2;
    }
    const auto train = [&](bool broadcasts) {
      std::vector<std::vector<float>> models(5, std::vector<float>(kFloats));
      must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
        std::vector<float>& model = models[session.group().rank()];
        GOSSAMER_TRY(session.start(model));
        for (PeerId step = 0; step < 7; ++step) {
          for (float& value : model) value += static_cast<float>(session.group().rank()) / 8;
          GOSSAMER_TRY(session.exchange(std::span(model), 0));
          if (!broadcasts) continue;
          const std::string expected = pattern(30'000, step);
          std::string bytes =
              session.group().rank() == step % 5 ? expected : std::string(expected.size(), '\0');
          GOSSAMER_TRY(session.group().broadcast(std::as_writable_bytes(std::span(bytes)), step % 5));
          EXPECT_TRUE(bytes == expected) << mode;
        }
        GOSSAMER_TRY(session.finish(std::span(model), 0));
        return session.leave();
      });
      return models;
    };
    const auto models = train(true);
    EXPECT_TRUE(mode == "stale" || mode == "async" || models == train(false)) << mode;
  }
}

TEST(Collectives, ElasticBroadcastReportsFailureOfRoot) {
  // Interrupts the root, whose buffer never changes, once a receiver has the first slice.
  static std::atomic<bool> started;
  static thread_local const char* watched = nullptr;
  static thread_local bool is_root = false;
  struct : SessionObserver {
    bool interrupted() override {
      if (watched && *watched != 0) started = true;
      return is_root && started;
    }
  } observer;
  started = false;
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
  exchange.membership.mode = MembershipMode::elastic;
  exchange.buffer_mib = 1. / 128;  // thousands of slices
  const auto body = [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(2);
    testing_support::ModelAt state{std::span(model)};
    GOSSAMER_TRY(session.start(state));
    is_root = session.group().rank() == 1;
    std::string bytes(4'000'000, is_root);
    if (!is_root) watched = bytes.data();
    const Result<> sent = session.group().broadcast(std::as_writable_bytes(std::span(bytes)), 1);
    watched = nullptr;
    if (is_root) return sent;
    EXPECT_TRUE(!sent && sent.error().code == Errc::not_found);
    GOSSAMER_TRY(session.exchange(std::span(model), 0));
    GOSSAMER_TRY(session.finish(std::span(model), 0));
    return session.leave();
  };
  const auto results = run_peers(exchange, 2, body, {.observer = &observer});
  EXPECT_FALSE(results[1]);
  for (const PeerId rank : {0, 2}) EXPECT_TRUE(results[rank]) << results[rank].error().message;
}

TEST(Collectives, MismatchedCallsFailOnAllPeers) {
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
  exchange.timeouts.stall = std::chrono::milliseconds(20);
  for (const std::string mismatch : {"size", "root", "barrier", "average", "step", "finish", "leave"}) {
    const auto results = run_peers(exchange, 2, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(2);
      const std::string action = session.group().rank() == 1 ? mismatch : "";
      std::vector<std::byte> bytes(action == "size" ? 9 : 8);
      GOSSAMER_TRY(session.start(model));
      if (action == "finish" || mismatch == "leave") GOSSAMER_TRY(session.finish(std::span(model), 0));
      if (action == "leave") return session.leave();
      if (action == "barrier") return session.group().barrier();
      if (action == "average") return session.average(std::span(model), std::span(model));
      if (action == "step") GOSSAMER_TRY(session.exchange(std::span(model), 0));
      return session.group().broadcast(bytes, action == "root" ? 1 : 0);
    });
    for (const auto& result : results) {
      ASSERT_FALSE(result) << mismatch;
      EXPECT_NE(result.error().message.find("the same collective calls"), std::string::npos)
          << mismatch << ": " << result.error().message;
    }
  }
}

TEST(Collectives, ElasticBroadcastSurvivesRelayFailure) {
  // Interrupts peer 1 after its first chunk. The model exceeds the window, so the transfer is incomplete.
  static thread_local const float* watched = nullptr;
  struct : SessionObserver {
    bool interrupted() override { return watched && *watched != 0; }
  } observer;
  constexpr std::size_t kFloats = 3'000'000;
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 3);
  exchange.membership.mode = MembershipMode::elastic;
  const auto results = run_peers(exchange, kFloats,
                                 [&](ExchangeSession& session) -> Result<> {
                                   std::vector<float> model(kFloats, session.group().rank() == 0 ? 7 : 0);
                                   if (session.group().rank() == 1) watched = model.data();
                                   testing_support::ModelAt state{std::span(model)};
                                   GOSSAMER_TRY(session.start(state));
                                   EXPECT_TRUE(model == std::vector<float>(kFloats, 7));
                                   GOSSAMER_TRY(session.finish(std::span(model), 0));
                                   GOSSAMER_TRY_ASSIGN(const auto gathered, session.group().all_gather("x"));
                                   EXPECT_EQ(gathered, (std::vector<std::string>{"x", "", "x"}));
                                   return session.leave();
                                 },
                                 {.observer = &observer});
  EXPECT_FALSE(results[1]);
  for (const PeerId rank : {0, 2}) EXPECT_TRUE(results[rank]) << results[rank].error().message;
}

TEST(Collectives, LargeRunsUseTrees) {
  ExchangeOptions exchange = exchange_of("d-psgd", "ring", 34);
  exchange.timeouts.heartbeat = exchange.timeouts.stall =
      std::chrono::minutes(5);  // the peers share few cores
  must_run(exchange, 1000, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(1000, static_cast<float>(session.group().rank() + 1));
    testing_support::ModelAt state{std::span(model)};
    GOSSAMER_TRY(session.start(state));  // broadcasts rank 0's model
    EXPECT_TRUE(model == std::vector<float>(1000, 1));
    std::vector<float> ranks(3000, static_cast<float>(session.group().rank()));
    GOSSAMER_TRY(session.average(std::span(ranks), std::span(ranks)));
    EXPECT_TRUE(ranks == std::vector<float>(3000, 16.5));
    GOSSAMER_TRY(session.finish(std::span(model), 0));
    return session.leave();
  });
}

}  // namespace

}  // namespace gossamer::collectives_test
