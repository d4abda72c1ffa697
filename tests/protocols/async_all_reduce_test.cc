#include "runtime/coordination/statistics/async_all_reduce.h"

#include <cmath>

#include "base/message.h"
#include "gossip/update/batch_statistics.h"
#include "runtime/coordination/statistics/statistics.pb.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::async_all_reduce_test {
namespace {

constexpr std::uint64_t kSteps = 40;

using Value = std::function<double(PeerId peer, std::uint64_t step)>;

// With one bit for each peer, a sum shows whether a peer is missing or was counted twice.
double bit_of(PeerId peer, std::uint64_t /*step*/) { return std::ldexp(1, static_cast<int>(peer)); }
double bit_times_step(PeerId peer, std::uint64_t step) {
  return bit_of(peer, step) * static_cast<double>(step);
}

// Returns what each peer takes for the sum of the others' values after each of its steps.
std::vector<std::vector<double>> run(const sim::SimulationSetup& setup,
                                     const std::vector<std::uint64_t>& last_steps, const Value& value,
                                     bool in_pairs = false) {
  const std::size_t peers = last_steps.size();
  std::vector<std::vector<double>> sums(peers);
  Cluster::run(setup, [&](Cluster::Process& self) -> Result<> {
    BatchStatistics statistics;
    AsyncAllReduce sum(self.session(), false, AsyncAllReduce::Series::batch_statistics, BatchStatistics::add,
                       [&] { return self.poll(); });
    self.poll = [&] {
      for (const auto& [peer, message] : self.session().group().receive(kTrainingTopic)) {
        const auto parsed = parse_message<wire::StatisticsMessage>(message).value();
        EXPECT_EQ(parsed.reductions_size(), 1);
        wire::ReductionStage stage = parsed.reductions(0);
        EXPECT_TRUE(sum.accepts(stage));
        sum.receive(stage);
        stage.clear_series();
        EXPECT_FALSE(sum.accepts(stage));
      }
      return sum.advance();
    };
    for (std::uint64_t step = 1; step <= last_steps[self.rank()]; ++step) {
      GOSSAMER_TRY(self.compute());
      statistics.observe("tokens", value(self.rank(), step));
      GOSSAMER_TRY(sum.begin(statistics, step, in_pairs));
      GOSSAMER_TRY(sum.end(statistics, step));
      sums[self.rank()].push_back(static_cast<double>(peers) * statistics.mean("tokens", peers).at(0));
    }
    GOSSAMER_TRY(sum.finish(statistics, last_steps[self.rank()]));
    return self.finish();
  });
  return sums;
}

std::vector<std::uint64_t> uneven_steps(Choices& choose) {
  std::vector<std::uint64_t> last_steps(choose.between(2, 9), kSteps);
  for (std::uint64_t& last : last_steps)
    if (choose.one_in(5)) last = choose.between(1, kSteps);
  return last_steps;
}

// Each sum must be that of one earlier step, over exactly the peers that took that step.
void check_sums(const std::vector<std::vector<double>>& sums, const std::vector<std::uint64_t>& last_steps) {
  for (PeerId peer = 0; peer < sums.size(); ++peer) {
    std::vector<double> exact;
    for (const double sum : sums[peer]) {
      const std::uint64_t step = exact.size() + 1;
      exact.push_back(0);
      for (PeerId other = 0; other < sums.size(); ++other)
        if (other != peer && step <= last_steps[other]) exact.back() += bit_times_step(other, step);
      EXPECT_TRUE(std::ranges::any_of(exact, [sum](double one) { return std::abs(one - sum) < 1e-6; }))
          << "peer " << peer << " has " << sum << " in step " << step;
    }
  }
}

TEST(AsyncAllReduce, SynchronousSumsAreExactAndIndependentOfTiming) {
  for_each_case([](Choices& choose) {
    const std::vector<std::uint64_t> last_steps = uneven_steps(choose);
    const auto sums = run(disturbed_setup(last_steps.size(), choose), last_steps, bit_times_step);
    check_sums(sums, last_steps);
    EXPECT_EQ(sums, run(calm_setup(last_steps.size()), last_steps, bit_times_step));
    EXPECT_EQ(sums, run(disturbed_setup(last_steps.size(), choose), last_steps, bit_times_step, true));
  });
}

TEST(AsyncAllReduce, CrashEndsEveryWaitWithoutAPartialSum) {
  for_each_case([](Choices& choose) {
    const std::vector<std::uint64_t> last_steps = uneven_steps(choose);
    sim::SimulationSetup setup = disturbed_setup(last_steps.size(), choose);
    add_crash(setup, choose);
    check_sums(run(setup, last_steps, bit_times_step), last_steps);
  });
}

// The peers that have finished still count, because the others have not yet passed their last step.
TEST(AsyncAllReduce, AsynchronousSumsCountEachPeerOnce) {
  int arrived = 0;
  for_each_case([&](Choices& choose) {
    const std::size_t peers = choose.between(2, 9);
    sim::SimulationSetup setup = disturbed_setup(peers, choose);
    setup.run.algorithm = "ad-psgd";
    setup.run.synchronization.mode = Synchronization::async;
    const auto sums = run(setup, std::vector<std::uint64_t>(peers, kSteps), bit_of);
    for (PeerId peer = 0; peer < peers; ++peer) {
      const double expected = std::ldexp(1, static_cast<int>(peers)) - 1 - bit_of(peer, 0);
      bool has_arrived = false;
      for (const double sum : sums[peer]) {
        has_arrived |= sum != 0;
        EXPECT_NEAR(sum, has_arrived ? expected : 0, 1e-6) << "peer " << peer;
      }
      arrived += has_arrived;
    }
  });
  EXPECT_GT(arrived, 0);
}

}  // namespace
}  // namespace gossamer::protocol_test::async_all_reduce_test
