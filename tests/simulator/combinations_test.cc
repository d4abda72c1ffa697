// Tests the compatibility table: supported combinations pass the checkers, and rejected ones suggest a
// remedy.
#include "runtime/config/combinations.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <set>
#include <string>
#include <vector>

#include "runtime/config/check_run.h"
#include "simulator/simulation.h"
#include "tests/simulator/runs.h"

namespace gossamer::combinations_test {
namespace {

using testing_support::describe;
using testing_support::must_simulate;

std::string label(const Algorithm& algorithm, std::span<const Choice> over) {
  std::string text(algorithm.name);
  for (const Choice& choice : over) text += ", " + written(choice);
  return text;
}

constexpr const char* kRemedies[] = {"set `", "remove "};

// Each choice alone, and in pairs with each choice of another option.
std::vector<std::vector<Choice>> singles_and_pairs() {
  const std::vector<Choice> all = choices();
  std::vector<std::vector<Choice>> sets;
  for (const Choice& one : all) sets.push_back({one});
  for (auto a = all.begin(); a != all.end(); ++a)
    for (auto b = a + 1; b != all.end(); ++b)
      if (a->knob != b->knob) sets.push_back({*a, *b});
  return sets;
}

struct Allowed {
  std::string label;
  RunConfig run;
};

// Returns all single choices, and one pair in twelve with an offset per algorithm. $GOSSAMER_COMBINATIONS
// selects all pairs.
std::vector<std::vector<Choice>> sampled_choices(const Algorithm& algorithm) {
  const std::size_t share = std::getenv("GOSSAMER_COMBINATIONS") == nullptr ? 12 : 1;
  auto pairs = static_cast<std::size_t>(find_algorithm(algorithm.name) - algorithms().data());
  std::vector<std::vector<Choice>> sampled;
  for (const std::vector<Choice>& over : singles_and_pairs())
    if (over.size() == 1 || ++pairs % share == 0) sampled.push_back(over);
  return sampled;
}

// Returns the distinct supported combinations.
std::vector<Allowed> allowed(const Algorithm& algorithm) {
  std::vector<Allowed> all;
  std::set<std::string> known;
  for (const std::vector<Choice>& over : sampled_choices(algorithm)) {
    if (!combine(algorithm, over)) continue;
    RunConfig run = run_of(algorithm, over).value();
    if (known.insert(to_yaml(run)).second) all.push_back({label(algorithm, over), std::move(run)});
  }
  return all;
}

// Adds a small task to the configuration.
sim::SimulationSetup small(RunConfig run) {
  run.trainer.task = {
      .kind = "quadratic", .dimension = 12, .condition = 4, .heterogeneity = 0.2, .noise = 0.05};
  // Use several buckets with layerwise overlap.
  run.trainer.task.tensors = 3;
  run.bucket_mib = 1e-6;
  run.trainer.batch_size = 1;
  run.trainer.steps = 24;
  run.trainer.optimizer.learning_rate = 0.1;
  run.compression.ratio = 0.25;
  // DeepSqueeze compresses whole models, so lossy codecs cause large errors. A short run needs a small step
  // size to keep the peers close.
  if (run.algorithm == "deep-squeeze" && run.compression.codec != CodecId::none)
    run.mixing.options["step_size"] = 0.05;
  // With the preset's 0.9, delayed sparse gradients need more steps to converge.
  if (run.algorithm == "all-gather") run.mixing.options["momentum"] = 0.5;
  sim::SimulationSetup setup{.run = std::move(run)};
  setup.network.compute = {.kind = sim::Delay::Kind::uniform,
                           .base = std::chrono::milliseconds(5),
                           .spread = std::chrono::milliseconds(15)};
  setup.curve_points = 24;
  return setup;
}

class Combinations : public testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(, Combinations, testing::ValuesIn(algorithms().begin(), algorithms().end()),
                         testing_support::name_of_test);

TEST_P(Combinations, SupportedCombinationsTrain) {
  const std::vector<Allowed> all = allowed(GetParam());
  EXPECT_GE(all.size(), 4u) << "nearly everything is rejected";
  for (const auto& [what, run] : all) {
    const auto outcome = must_simulate(small(run));
    EXPECT_TRUE(outcome.good()) << what << "\n" << describe(outcome);
    ASSERT_FALSE(outcome.curve.empty()) << what;
    EXPECT_LT(outcome.curve.back().loss, 0.7 * outcome.curve.at(1).loss) << what;
    EXPECT_LT(outcome.consensus_distance, 2) << what;
    for (const auto& peer : outcome.peers) EXPECT_GT(peer.rounds, 0u) << what;
  }
}

// One crash and rejoin per elastic combination; see elastic_test.cc for more.
TEST_P(Combinations, ElasticCombinationsSurviveRestart) {
  for (const auto& [what, run] : allowed(GetParam())) {
    if (run.membership.mode != MembershipMode::elastic) continue;
    sim::SimulationSetup setup = small(run);
    setup.run.trainer.steps = 48;
    setup.faults.crashes = {
        {.peer = 2, .at = std::chrono::milliseconds(103), .restart_after = std::chrono::milliseconds(60)}};
    const auto outcome = must_simulate(setup);
    EXPECT_TRUE(outcome.good()) << what << "\n" << describe(outcome);
    ASSERT_EQ(outcome.peers.size(), kCombinedPeers);
    EXPECT_EQ(outcome.peers[2].incarnations, 2u) << what;
    EXPECT_EQ(outcome.view, 2u) << what;
    if (GetParam().asynchronous) {  // the others make up for the steps of the absent peer
      EXPECT_NEAR(testing_support::mean_steps(outcome), 48, 1) << what;
    } else {
      for (const auto& peer : outcome.peers) EXPECT_EQ(peer.steps, 48u) << what;
    }
  }
}

TEST_P(Combinations, RejectionsSuggestRemedy) {
  for (const std::vector<Choice>& over : sampled_choices(GetParam())) {
    if (combine(GetParam(), over)) continue;
    const auto run = run_of(GetParam(), over);
    const Result<> fits = run.and_then(check_run);
    ASSERT_FALSE(fits) << label(GetParam(), over);
    const std::string& why = fits.error().message;
    EXPECT_TRUE(fits.error().code == Errc::invalid_argument || fits.error().code == Errc::unsupported) << why;
    const bool remedy = std::any_of(std::begin(kRemedies), std::end(kRemedies),
                                    [&](const char* word) { return why.find(word) != std::string::npos; });
    EXPECT_TRUE(remedy) << label(GetParam(), over) << ": " << why;
    // The run is also rejected before anything starts.
    EXPECT_TRUE(!run || !sim::simulate({.run = *run})) << label(GetParam(), over);
  }
}

}  // namespace
}  // namespace gossamer::combinations_test
