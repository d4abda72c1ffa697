// Adding an algorithm with its own option takes one file, bubble.cc, and one registration line. That file is
// also the example in CONTRIBUTING.md.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "base/file.h"
#include "runtime/config/option_list.h"
#include "tests/gossip/network.h"
#include "tests/simulator/runs.h"

namespace gossamer {
Algorithm bubble_algorithm();
}

namespace gossamer::new_algorithm_test {
namespace {

using testing_support::Network;

// Stands in for the line in gossip/mixers/meson.build.
[[maybe_unused]] const bool kRegistered = (register_algorithm(bubble_algorithm()), true);

TEST(Bubble, MatchesEquation) {
  const auto ring = make_topology(family_spec("ring", 4)).value();
  Network network(*ring, {.algorithm = "bubble", .dimension = 1, .adjust = [](MixerSetup& setup) {
                            setup.options["reach"] = 0.5;
                          }});
  const float start[] = {0, 3, 9, -6};
  for (PeerId p = 0; p < 4; ++p) network.model(p) = {start[p]};
  ASSERT_TRUE(network.round());
  // Weights of a ring are 1/3; the furthest neighbours are 3, 2, 3, 2.
  EXPECT_NEAR(network.model(0)[0], 0 + (-6. - 0) / 6, 1e-6);
  EXPECT_NEAR(network.model(1)[0], 3 + (9. - 3) / 6, 1e-6);
  EXPECT_NEAR(network.model(2)[0], 9 + (-6. - 9) / 6, 1e-6);
  EXPECT_NEAR(network.model(3)[0], -6 + (9. + 6) / 6, 1e-6);
}

TEST(Bubble, ConvergesWithoutPreservingMean) {
  const auto ring = make_topology(family_spec("ring", 6)).value();
  Network network(*ring, {.algorithm = "bubble", .dimension = 10});
  network.randomise(1);
  const auto before = network.mean();
  for (int t = 0; t < 200; ++t) ASSERT_TRUE(network.round());
  EXPECT_LT(network.spread(network.mean()), 1e-6);
  double moved = 0;
  for (std::size_t i = 0; i < 10; ++i) moved = std::max(moved, std::abs(network.mean()[i] - before[i]));
  EXPECT_GT(moved, 1e-3) << "the furthest neighbour is not mutual, so the mean should drift";
}

// every_key_test.cc also finds the option, and checks that it changes training.
TEST(Bubble, OptionAndPresetReachConfig) {
  const auto parse = [](const std::string& algorithm, const char* reach) {
    return parse_run_config("trainer: {task: quadratic}\nalgorithm: " + algorithm, "run.yaml",
                            {.environment = Environment{{"GOSSAMER_MIXING_REACH", reach}}});
  };
  const RunConfig run = parse("bubble", "0.25").value();
  EXPECT_EQ(run.topology.schedule.front().family, "complete");
  EXPECT_NE(to_yaml(run).find("  reach: 0.25\n"), std::string::npos);
  EXPECT_TRUE(parse("bubble", "2").error().message.ends_with("it must be in [0, 1]"));
  EXPECT_TRUE(parse("sgp", "0.25").error().message.ends_with("or set algorithm: bubble"));
  EXPECT_NE(options_as_markdown(KeyGroup::algorithms).find("`mixing.reach`"), std::string::npos);
}

TEST(Bubble, MatchesDocumentation) {
  const char* root = std::getenv("SOURCE_ROOT");
  if (root == nullptr) GTEST_SKIP() << "SOURCE_ROOT is not set; meson test sets it";
  const std::string source = read_file(std::string(root) + "/tests/simulator/bubble.cc").value();
  const std::string page = read_file(std::string(root) + "/CONTRIBUTING.md").value();
  EXPECT_NE(page.find("```cpp\n" + source + "```"), std::string::npos);
}

}  // namespace
}  // namespace gossamer::new_algorithm_test
