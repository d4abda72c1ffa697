// Tests the choices that need no measurement, without a config file.
#include "runtime/config/defaults.h"

#include <gtest/gtest.h>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "runtime/config/presets.h"
#include "runtime/config/run_config.h"
#include "topologies/family.h"

namespace gossamer::plan_settings_test {
namespace {

Settings script_on(const std::string& family, std::size_t peers) {
  Settings settings{.given = {.graph = true}, .is_script = true};
  settings.options.tuned = true;
  apply_preset(*find_algorithm(kDefaultAlgorithm), settings.options);
  settings.options.topology = family_spec(family, peers);
  return settings;
}

std::string text_of(const ExchangeOptions& options) {
  RunConfig run;
  static_cast<ExchangeOptions&>(run) = options;
  run.external_loop = true;
  return to_yaml(run);
}

TEST(ResolveSettings, WithoutAnyKeyChoosesTheDefault) {
  Settings settings{.is_script = true};
  const ExchangeOptions first = resolve(settings);
  EXPECT_EQ(first.algorithm, "one-bit-gossip");
  EXPECT_TRUE(first.tuned);
  EXPECT_EQ(first.topology.schedule.front().family, "matchings");

  const ExchangeOptions options = resolve(script_on("matchings", 8));
  EXPECT_EQ(options.overlap, Overlap::delayed);
  EXPECT_EQ(std::get<double>(options.mixing.options.at("hops")), 3);  // an exact average of 8 peers
  EXPECT_TRUE(options.mixing.lookahead);
  EXPECT_TRUE(options.open.exact_steps && options.open.fragments);
}

TEST(ResolveSettings, GivesTheTrainerTheSettingsOfAScript) {
  for (const char* yaml : {"", "overlap: none", "exact_steps: 0", "algorithm: d-psgd\npreset: tuned",
                           "algorithm: ad-psgd\npreset: tuned", "algorithm: choco-sgd"}) {
    SCOPED_TRACE(yaml);
    const RunConfig script = parse_run_config(yaml, "run", {.peers = 12, .external_loop = true}).value();
    const std::string with_trainer = std::string("trainer: {task: quadratic}\n") + yaml;
    const RunConfig trainer = parse_run_config(with_trainer, "run", {.peers = 12}).value();
    // The peers of `gossamer run` and the runs of a sweep get this text.
    const RunConfig reloaded = parse_run_config(to_yaml(trainer), "run").value();
    for (ExchangeOptions options : {trainer, reloaded}) {
      options.timeouts = script.timeouts;
      EXPECT_EQ(text_of(options), text_of(script));
    }
  }
}

TEST(ResolveSettings, OnlyADirectedGraphRulesOutOneBitGossip) {
  for (const char* family : {"ring", "star", "complete"})
    EXPECT_EQ(resolve(script_on(family, 8)).algorithm, "one-bit-gossip") << family;
  EXPECT_EQ(resolve(script_on("one-peer-exponential", 8)).algorithm, "d-psgd");
}

TEST(ResolveSettings, KeepsGivenKeysAndIgnoresEarlierChoices) {
  Random random(1, Purpose::test);
  const auto coin = [&random] { return random.uniform() < 0.5; };
  for (int trial = 0; trial < 100; ++trial) {
    Settings settings = script_on(coin() ? "ring" : "matchings", 2 + trial % 11);
    GivenKeys& given = settings.given;
    ExchangeOptions& written = settings.options;
    given.overlap = coin();
    if (given.overlap) written.overlap = coin() ? Overlap::none : Overlap::delayed;
    given.hops = coin();
    if (given.hops) written.mixing.options["hops"] = 1.;
    given.lookahead = coin();
    given.exact_steps = coin();
    if (coin()) written.synchronization.local_steps = 4;

    const ExchangeOptions chosen = resolve(settings);
    EXPECT_TRUE(!given.overlap || chosen.overlap == written.overlap);
    EXPECT_TRUE(!given.hops || chosen.mixing.options == written.mixing.options);
    EXPECT_TRUE(!given.lookahead || !chosen.mixing.lookahead);
    EXPECT_EQ(chosen.open.exact_steps, !given.exact_steps);

    // These are the choices for another graph.
    Settings earlier = settings;
    earlier.options.topology = family_spec("one-peer-exponential", 16);
    earlier.options = resolve(earlier);
    earlier.options.topology = written.topology;
    EXPECT_EQ(text_of(resolve(earlier)), text_of(chosen));
  }
}

}  // namespace
}  // namespace gossamer::plan_settings_test
