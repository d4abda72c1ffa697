// Tests the choice between blocking and delayed hops on given measurements, without peers.
#include "runtime/plan/overlap_policy.h"

#include <gtest/gtest.h>

#include "runtime/config/defaults.h"
#include "runtime/config/run_config.h"
#include "runtime/plan/plan.h"
#include "runtime/plan/plan_message.h"

namespace gossamer::overlap_policy_test {
namespace {

using Links = OverlapFacts::Links;

RunConfig script(const std::string& yaml, std::size_t peers) {
  return parse_run_config(yaml, "test", {.peers = peers, .environment = Environment(), .external_loop = true})
      .value();
}

// The slowest peer of each step takes `slowest` seconds, and the slowest peer on average `mean`.
Measurements measured(double exchange, double slowest = 1, double mean = 1) {
  Measurements result{.overlap = {.links = Links::probed,
                                  .blocking = {.transfer = exchange},
                                  .delayed = {.transfer = exchange}}};
  result.overlap.times.add(60, 0);  // it compiles
  result.overlap.times.add(mean, 0);
  while (result.overlap.times.steps < StepTimes::kEnoughSteps) result.overlap.times.add(slowest, mean);
  return result;
}

TEST(OverlapPolicy, MorePeersAcceptALongerWait) {
  EXPECT_EQ(choose_blocking(script("", 4), measured(0.02)), true);
  EXPECT_EQ(choose_blocking(script("", 4), measured(0.2)), false);
  EXPECT_EQ(choose_blocking(script("", 128), measured(0.2)), true);
  EXPECT_EQ(choose_blocking(script("", 128), measured(1)), false);
}

TEST(OverlapPolicy, OnlyTimesThatVaryCountAgainstBlocking) {
  EXPECT_EQ(choose_blocking(script("", 8), measured(0, 1.5, 1)), false);
  EXPECT_EQ(choose_blocking(script("", 8), measured(0, 1.5, 1.5)), true) << "one peer is always slow";
  EXPECT_EQ(choose_blocking(script("", 8), measured(0, 0.015, 0.01)), true) << "that is the host's load";
}

TEST(OverlapPolicy, OnlyOneHostBlocksWithoutAMeasurement) {
  const RunConfig run = script("", 8);
  EXPECT_EQ(choose_blocking(run, {.overlap = {.links = Links::one_host}}), true);
  EXPECT_EQ(choose_blocking(run, {.overlap = {.links = Links::probed}}), std::nullopt);
  for (const Links links : {Links::unknown, Links::absent_peers, Links::closed_ports})
    EXPECT_EQ(choose_blocking(run, {.overlap = {.links = links}}), false);
}

TEST(OverlapPolicy, SettingsOverrideIt) {
  for (const char* yaml : {"overlap: delayed", "mixing: {lookahead: true}", "synchronization: {fragments: 4}",
                           "synchronization: {local_steps: 2}", "algorithm: one-bit-gossip"})
    EXPECT_EQ(choose_blocking(script(yaml, 32), measured(0)), std::nullopt) << yaml;
  const auto hops = [](const std::string& yaml) {
    const RunConfig run = script(yaml, 32);
    const ExchangeOptions planned = apply_choices(run, resolve(run, measured(0)));
    EXPECT_EQ(planned.overlap, Overlap::none) << yaml;
    EXPECT_EQ(to_yaml(script(to_yaml(run), 32)), to_yaml(run)) << "a resolved config leaves the choice open";
    return std::get<double>(planned.mixing.options.at("hops"));
  };
  EXPECT_EQ(hops(""), 5);
  EXPECT_EQ(hops("overlap: none"), 5);
  EXPECT_EQ(hops("{algorithm: d-psgd, preset: tuned}"), 5);
  EXPECT_EQ(hops("mixing: {hops: 3}"), 3);
  EXPECT_EQ(hops("topology: {family: ring}"), 2);
}

TEST(OverlapPolicy, TravelsWithThePlan) {
  const ExchangePlan plan{.measured = measured(0.25, 1.5),
                          .choices = {.blocks = false, .keeps_first_rule = true}};
  const ExchangePlan received = decode_plan(encode_plan(plan)).value();
  EXPECT_EQ(received.choices, plan.choices);
  EXPECT_NEAR(blocking_step_seconds(received.measured.overlap), 1.75, 1e-9);
  EXPECT_FALSE(decode_plan(encode_plan({.measured = measured(-1)})));
  EXPECT_FALSE(decode_plan(encode_plan({.choices = {.fragments = 2, .blocks = true}})));
}

}  // namespace
}  // namespace gossamer::overlap_policy_test
