#include "runtime/coordination/statistics/norm_exchange.h"

#include <cmath>

#include "base/message.h"
#include "gossip/update/batch_statistics.h"
#include "runtime/coordination/statistics/statistics.pb.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::norm_exchange_test {
namespace {

constexpr Duration kTimeout = std::chrono::minutes(1), kStepTime = milliseconds(30);

// A peer whose gradient is a single number.
struct Clipper {
  explicit Clipper(Cluster::Process& process)
      : self(process), norms(self.session(), false, [this] { return self.poll(); }) {
    self.poll = [this] {
      norms.count_collectives();
      for (const auto& [peer, message] : self.session().group().receive(kTrainingTopic)) {
        const auto parsed = parse_message<wire::StatisticsMessage>(message).value();
        EXPECT_EQ(parsed.norm_requests_size() + parsed.norm_answers_size(), 1);
        norms.receive(peer, parsed);
        ++messages;
      }
      return norms.answer();
    };
  }

  Result<> offer(std::uint64_t step, float gradient) {
    return norms.offer(step, "norm", BatchStatistics::summarize(gradient * gradient, {&gradient, 1}));
  }
  Result<NormExchange::Outcome> wait() { return norms.wait(self.clock(), kTimeout); }
  Result<> finish() {
    GOSSAMER_TRY(norms.finish());
    return self.finish();
  }

  Cluster::Process& self;
  NormExchange norms;
  int messages = 0;
};

enum class Action : std::uint8_t { skips, offers, waits };
using Plan = std::vector<std::vector<Action>>;  // by peer and step

float gradient_of(PeerId peer, std::uint64_t step) { return static_cast<float>((peer + 1) * (step + 1)); }

// Returns the norms that each peer has waited for, or 0.
std::vector<std::vector<double>> run(const sim::SimulationSetup& setup, const Plan& plan, bool barriers) {
  std::vector<std::vector<double>> norms(plan.size());
  Cluster::run(setup, [&](Cluster::Process& self) -> Result<> {
    Clipper peer(self);
    for (std::uint64_t step = 0; const Action action : plan[self.rank()]) {
      GOSSAMER_TRY(self.compute());
      if (action != Action::skips) GOSSAMER_TRY(peer.offer(step + 1, gradient_of(self.rank(), step)));
      NormExchange::Outcome outcome;
      if (action == Action::waits) {
        GOSSAMER_TRY_ASSIGN(outcome, peer.wait());
      }
      EXPECT_TRUE(outcome.timed_out.empty());
      norms[self.rank()].push_back(std::sqrt(outcome.squared_norm.value_or(0)));
      if (barriers) GOSSAMER_TRY(self.session().group().barrier());
      GOSSAMER_TRY(peer.norms.end_step(++step, kStepTime));
    }
    return peer.finish();
  });
  return norms;
}

Plan random_plan(Choices& choose, std::initializer_list<Action> actions, bool uneven) {
  Plan plan(choose.between(2, 9));
  for (auto& steps : plan)
    for (auto left = uneven ? choose.between(1, 8) : 8; left > 0; --left)
      steps.push_back(choose.one_of(actions));
  return plan;
}

TEST(NormExchange, GivesTheNormOfTheSameStepOrFails) {
  for_each_case([](Choices& choose) {
    const Plan plan = random_plan(choose, {Action::offers, Action::waits}, true);
    sim::SimulationSetup setup = disturbed_setup(plan.size(), choose);
    if (choose.one_in(3)) add_crash(setup, choose);
    const auto norms = run(setup, plan, false);
    for (PeerId peer = 0; peer < plan.size(); ++peer) {
      for (std::size_t step = 0; step < norms[peer].size(); ++step) {
        if (plan[peer][step] != Action::waits) continue;
        double sum = 0;
        for (PeerId other = 0; other < plan.size(); ++other)
          if (step < plan[other].size()) sum += gradient_of(other, step);
        EXPECT_NEAR(norms[peer][step], sum / static_cast<double>(plan.size()), 1e-9);
      }
    }
  });
}

TEST(NormExchange, SkippedCallsBlockNobodyAndAreIndependentOfTiming) {
  for_each_case([](Choices& choose) {
    const bool barriers = choose.one_in(2);
    const Plan plan = random_plan(choose, {Action::skips, Action::offers, Action::waits}, !barriers);
    EXPECT_EQ(run(disturbed_setup(plan.size(), choose), plan, barriers),
              run(calm_setup(plan.size()), plan, barriers));
  });
}

TEST(NormExchange, LargeRunAsksASample) {
  int messages = 0;
  Cluster::run(calm_setup(40), [&](Cluster::Process& self) -> Result<> {
    Clipper peer(self);
    GOSSAMER_TRY(peer.offer(1, self.rank() == 7 ? 41 : 1));
    if (self.rank() == 7) {
      GOSSAMER_TRY_ASSIGN(const auto outcome, peer.wait());
      EXPECT_NEAR(outcome.squared_norm.value_or(0), 2 * 2, 1e-9);
    }
    GOSSAMER_TRY(peer.finish());
    messages += peer.messages;
    return {};
  });
  EXPECT_EQ(messages, 2 * 15);
}

TEST(NormExchange, ForeignCollectivesCostABoundedTime) {
  Cluster::run(calm_setup(2), [](Cluster::Process& self) -> Result<> {
    Clipper peer(self);
    const Time start = self.now();
    for (std::uint64_t step = 1; step <= 20; ++step) {
      if (self.rank() == 0) {
        GOSSAMER_TRY(peer.offer(step, 1));
        GOSSAMER_TRY_ASSIGN(const auto outcome, peer.wait());
        EXPECT_EQ(outcome.timed_out, std::vector<PeerId>{1});
      }
      GOSSAMER_TRY(self.foreign_barrier());
      GOSSAMER_TRY(peer.norms.end_step(step, kStepTime));
    }
    EXPECT_LT(self.now() - start, 2 * kTimeout);
    return peer.finish();
  });
}

// Only a peer without any other partner loses time: one step, once.
TEST(NormExchange, AsynchronousPeerDoesNotWaitForAFrozenOne) {
  for (const std::size_t peers : {2, 3, 8}) {
    sim::SimulationSetup setup = calm_setup(peers);
    setup.run.algorithm = "ad-psgd";
    setup.run.synchronization.mode = Synchronization::async;
    Cluster::run(setup, [&](Cluster::Process& self) -> Result<> {
      Clipper peer(self);
      if (self.rank() == 1) self.freeze(std::chrono::seconds(3));
      const Time start = self.now();
      for (std::uint64_t step = 1; step <= 20; ++step) {
        GOSSAMER_TRY(peer.offer(step, 1));
        if (step > 2) GOSSAMER_TRY(peer.wait());
        GOSSAMER_TRY(peer.norms.end_step(step, kStepTime));
      }
      EXPECT_LT(self.now() - start, (peers == 2 ? 2 : 1) * kStepTime);
      return peer.finish();
    });
  }
}

}  // namespace
}  // namespace gossamer::protocol_test::norm_exchange_test
