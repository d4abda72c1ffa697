// Tests collectives and state transfer while the members of an elastic run change.
#include <gtest/gtest.h>

#include <atomic>
#include <numeric>

#include "tests/runtime/session/sessions.h"

namespace gossamer::elastic_test {
namespace {

// A peer that can be made to fail inside a session call.
struct ElasticPeer final : ModelState, SessionObserver {
  Vector model() override { return std::span(weights); }
  std::uint64_t step() const override { return steps; }
  void set_step(std::uint64_t step) override { steps = step; }
  Result<> save(Writer& to) override {
    to.text(extra);
    return {};
  }
  Result<> load(Reader& from) override {
    extra = from.text();
    return {};
  }
  bool interrupted() override { return polls_left && (*polls_left)-- <= 0; }

  Result<> train() {
    GOSSAMER_TRY(session->exchange(model(), 0));
    ++steps;
    return session->poll();
  }

  std::vector<float> weights;
  std::string extra;
  std::uint64_t steps = 0;
  std::optional<int> polls_left;
  std::unique_ptr<ExchangeSession> session;
};

class ElasticSession : public ::testing::Test {
 protected:
  static constexpr PeerId kPeers = 3;

  // Runs `body` on all peers. A peer that is interrupted fails without notice, and restarts.
  void run(const std::function<Result<>(ElasticPeer&)>& body) {
    exchange_.membership.mode = MembershipMode::elastic;
    const auto port = reserve_port();
    const SessionOptions options{.exchange = exchange_,
                                 .rendezvous = "127.0.0.1:" + std::to_string(port->number),
                                 .hub = std::make_shared<LoopbackHub>()};
    std::vector<std::jthread> threads;
    for (PeerId rank = 0; rank < kPeers; ++rank)
      threads.emplace_back([&, rank, own = options]() mutable {
        own.rank = rank;
        Result<> status;
        do status = run_once(own, body);
        while (!status && status.error().code == Errc::interrupted);
        EXPECT_TRUE(status) << "peer " << rank << ": " << status.error().message;
      });
  }

  ExchangeOptions exchange_ = testing_support::exchange_of("d-psgd", "ring", kPeers);
  std::size_t size_ = 64;

 private:
  Result<> run_once(SessionOptions& options, const std::function<Result<>(ElasticPeer&)>& body) const {
    ElasticPeer peer;
    peer.weights.resize(size_);
    options.observer = &peer;
    GOSSAMER_TRY_ASSIGN(peer.session, ExchangeSession::join(options, Layout::flat(size_)));
    GOSSAMER_TRY(peer.session->start(peer));
    options.former_run = peer.session->group().former_run();
    options.former_run->progress = 0;  // the state is lost
    GOSSAMER_TRY(body(peer));
    GOSSAMER_TRY(peer.session->finish(peer.model(), 0));
    return peer.session->leave();
  }
};

// Rank 0 coordinates the collectives and is the root of the broadcast. Each incarnation fails a bit later.
TEST_F(ElasticSession, CollectivesSurviveFailuresAndJoins) {
  constexpr int kFailures = 6;
  for (const std::string mode : {"sync", "local steps", "delayed", "async"}) {
    exchange_.synchronization.local_steps = mode == "local steps" ? 3 : 1;
    exchange_.overlap = mode == "delayed" ? Overlap::delayed : Overlap::none;
    if (mode == "async") {
      exchange_.algorithm = "ad-psgd";
      exchange_.synchronization.mode = Synchronization::async;
    }
    int failures = 0;
    std::vector<std::pair<float, std::string>> results[kPeers];
    run([&](ElasticPeer& peer) -> Result<> {
      ExchangeSession& session = *peer.session;
      const PeerId rank = session.group().rank();
      for (;;) {
        GOSSAMER_TRY(peer.train());
        const bool last = rank == 0 && failures == kFailures && !peer.polls_left;
        GOSSAMER_TRY_ASSIGN(const auto flags, session.group().all_gather(last ? "stop" : "go"));
        if (flags[1].empty()) continue;  // an asynchronous peer is still catching up
        if (rank == 0 && !last && !peer.polls_left) peer.polls_left = 4 * failures++;

        std::vector<float> mean(size_, 6.f * static_cast<float>(rank));
        GOSSAMER_TRY(session.average(std::span(mean), std::span(mean)));
        EXPECT_EQ(mean, std::vector<float>(size_, mean[0] == 6 && !flags[0].empty() ? 6 : 9)) << mode;

        const std::string expected = std::to_string(peer.steps);
        std::string text = rank == 0 ? expected : std::string(expected.size(), '?');
        const Result<> sent = session.group().broadcast(std::as_writable_bytes(std::span(text)), 0);
        if (!sent && sent.error().code != Errc::not_found) return sent;
        EXPECT_TRUE(!sent || text == expected) << mode;
        results[rank].emplace_back(mean[0], sent ? text : "lost");
        if (flags[0] == "stop") return {};
      }
    });
    EXPECT_EQ(results[1], results[2]) << mode;
    EXPECT_EQ(results[0].back(), results[1].back()) << mode;
    EXPECT_EQ(results[1].back().first, 6) << mode;
  }
}

TEST_F(ElasticSession, JoinerContinuesLocalStepsWithFullState) {
  exchange_.synchronization.local_steps = 100;
  size_ = 1'100'000;  // more than one message
  std::vector<float> weights(size_);
  std::iota(weights.begin(), weights.end(), 0.f);
  const std::string extra = std::string(5'000'000, 'x') + "end";
  std::atomic<int> trained = 0;
  std::atomic<bool> joined = false;
  run([&](ElasticPeer& peer) -> Result<> {
    ExchangeSession& session = *peer.session;
    if (session.group().joining()) {
      EXPECT_EQ(peer.steps, 3u);
      EXPECT_TRUE(peer.weights == weights && peer.extra == extra);
      EXPECT_EQ(session.group().all_gather("x").value(), (std::vector<std::string>{"", "", "x"}));
      joined = true;
    } else {
      peer.weights = weights;
      peer.extra = extra;
      while (peer.steps < 1 + 2 * session.group().rank()) GOSSAMER_TRY(peer.train());
      ++trained;
      GOSSAMER_TRY(session.group().wait([&] { return trained == kPeers; }));
      if (session.group().rank() == 2) return fail(Errc::interrupted, "crash");
      GOSSAMER_TRY(session.group().wait([&] { return !session.poll() || joined; }));
    }
    while (peer.steps < 4) GOSSAMER_TRY(peer.train());
    EXPECT_EQ(session.group().all_gather("x").value(), std::vector<std::string>(kPeers, "x"));
    return {};
  });
}

// The members only poll, which does not drive the engine, as in a long phase of local steps.
TEST_F(ElasticSession, StateIsSentWhileMembersCompute) {
  size_ = 100'000;
  exchange_.buffer_mib = 1. / 16;  // the state fills the window many times
  std::atomic<bool> joined = false;
  run([&](ElasticPeer& peer) -> Result<> {
    ExchangeSession& session = *peer.session;
    if (session.group().joining()) {
      EXPECT_TRUE(peer.weights == std::vector<float>(size_, 3));
      EXPECT_LT(session.stats().bytes_received, size_) << "the state is not training traffic";
      joined = true;
    } else {
      std::ranges::fill(peer.weights, 3.f);
      GOSSAMER_TRY(session.model_guard().accept(peer.model()));
      GOSSAMER_TRY(session.group().barrier());
      if (session.group().rank() == 2) return fail(Errc::interrupted, "crash");
      for (; !joined; std::this_thread::yield()) GOSSAMER_TRY(session.poll());
    }
    return peer.train();
  });
}

// Rank 0 proposes the views and rank 1 must promise them. One of the two makes no call while rank 2 is
// removed, and rank 1 also none while it is admitted again.
TEST_F(ElasticSession, ViewsChangeWhileAMemberIsInAStep) {
  exchange_.synchronization.local_steps = 2;
  for (const Overlap overlap : {Overlap::none, Overlap::delayed, Overlap::layerwise}) {
    for (const PeerId busy : {0, 1}) {
      exchange_.overlap = overlap;
      std::atomic<bool> in_step = false, removed = false, joined = false;
      run([&](ElasticPeer& peer) -> Result<> {
        ExchangeSession& session = *peer.session;
        Group& group = session.group();
        if (session.group().joining()) {
          joined = true;
          joined.notify_all();
        } else if (group.rank() == 2) {
          GOSSAMER_TRY(group.wait([&] { return in_step.load(); }));
          return fail(Errc::interrupted, "crash");
        } else if (group.rank() == busy) {
          in_step = true;
          // Rank 2 asks rank 0 for the state, which is sent only between steps.
          (busy == 0 ? removed : joined).wait(false);
          EXPECT_EQ(group.view(), 0u) << "the caller learns of changes only inside a call";
          EXPECT_TRUE(group.member(2) && group.alive(2));
        } else {
          GOSSAMER_TRY(group.wait([&] { return group.view() > 0; }));
          removed = true;
          removed.notify_all();
        }
        GOSSAMER_TRY(group.wait([&] { return !session.poll() || (joined && group.view() == 2); }));
        GOSSAMER_TRY(peer.train());
        EXPECT_EQ(group.all_gather("x").value(), std::vector<std::string>(kPeers, "x"));
        return {};
      });
    }
  }
}

TEST(ElasticCollectives, RejectCallsAtDifferentSteps) {
  ExchangeOptions exchange = testing_support::exchange_of("d-psgd", "ring", 2);
  exchange.membership.mode = MembershipMode::elastic;
  exchange.synchronization.local_steps = 10;
  exchange.timeouts.stall = std::chrono::milliseconds(20);
  const auto results = testing_support::run_peers(exchange, 2, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(2);
    testing_support::ModelAt state{std::span(model)};
    GOSSAMER_TRY(session.start(state));
    for (PeerId step = 0; step <= session.group().rank(); ++step)
      GOSSAMER_TRY(session.exchange(std::span(model), 0));
    return session.group().barrier();
  });
  ASSERT_FALSE(results[1]);
  EXPECT_NE(results[1].error().message.find("peer 0 called barrier() at step 1"), std::string::npos);
}

}  // namespace
}  // namespace gossamer::elastic_test
