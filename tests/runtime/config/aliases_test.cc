// Deprecated config keys and values stay valid, wherever they come from.
#include <gtest/gtest.h>

#include "base/file.h"
#include "runtime/config/run_config.h"
#include "tests/base/temp_dir.h"

namespace gossamer {
namespace {

using namespace std::chrono_literals;

class Aliases : public testing::Test {
 protected:
  Result<RunConfig> parse(const std::string& text, Overrides overrides = {}) {
    warnings_.clear();
    if (!overrides.environment) overrides.environment.emplace();
    overrides.sets.emplace_back("trainer.task", "quadratic");
    overrides.on_deprecation = [this](const std::string& warning) { warnings_.push_back(warning); };
    return parse_run_config(text, "run.yaml", overrides);
  }

  // The resolved config as YAML, or the error message.
  std::string resolve(const std::string& text, const Overrides& overrides = {}) {
    const auto run = parse(text, overrides);
    return run ? to_yaml(*run) : run.error().message;
  }

  std::vector<std::string> warnings_;
};

// Returns "{a: {b: value}}" for the key "a.b".
std::string nest(const std::string& key, const std::string& value) {
  const std::size_t dot = key.find('.');
  return "{" + key.substr(0, dot) + ": " + (dot == key.npos ? value : nest(key.substr(dot + 1), value)) + "}";
}

TEST_F(Aliases, EveryDeprecatedKeyWorksFromEverySource) {
  const struct {
    std::string deprecated, current, value;
  } renames[] = {{"deadlines.heartbeat", "timeouts.heartbeat_interval", "2 s"},
                 {"deadlines.silence", "timeouts.heartbeat", "20 s"},
                 {"deadlines.join", "timeouts.join", "7 s"},
                 {"deadlines.stall", "timeouts.stall", "7 s"},
                 {"deadlines.stop", "timeouts.stop", "7 s"},
                 {"synchrony.local_steps", "synchronization.local_steps", "3"},
                 {"synchrony.skips_max", "synchronization.max_skips", "3"},
                 {"synchrony.gap_max", "synchronization.max_lag", "3"},
                 {"synchrony.local_from", "synchronization.local_sgd_start_step", "3"},
                 {"first_layers_first", "priority_scheduling", "true"},
                 {"node.processes", "node.local_world_size", "2"},
                 {"outer.rate", "outer.lr", "0.5"},
                 {"trainer.optimizer.batch_gain", "trainer.optimizer.lr_scale", "2"},
                 {"trainer.pace", "trainer.min_step_time", "5 ms"},
                 {"trainer.partition.samples_min", "trainer.partition.min_samples", "7"},
                 {"transport.kind", "transport.backend", "libfabric"},
                 {"transport.lend", "transport.zero_copy", "false"},
                 {"transport.tls", "transport.ucx_tls", "tcp"}};
  // Selects the modes in which all of these keys apply.
  const auto resolved = [&](const std::string& text, Overrides overrides) {
    overrides.sets.emplace_back("algorithm", "ad-psgd");
    overrides.sets.emplace_back("overlap", "layerwise");
    overrides.sets.emplace_back("trainer.optimizer.name", "adamw");
    return resolve(text, overrides);
  };
  const test::TempDir directory;
  for (const auto& [deprecated, current, value] : renames) {
    SCOPED_TRACE(deprecated);
    const std::string expected = resolved(nest(current, value), {});
    EXPECT_TRUE(warnings_.empty());
    ASSERT_NE(expected, resolved("", {}));

    const std::string file = nest(deprecated, value), base = directory / "base.yaml";
    ASSERT_TRUE(write_file_atomically(base, std::string_view(file)));
    const std::size_t dot = deprecated.find('.');
    const std::pair section(deprecated.substr(0, dot),
                            dot == deprecated.npos ? value : nest(deprecated.substr(dot + 1), value));
    const Environment environment{{env_var_name(deprecated), value}};
    const std::pair<std::string, Overrides> sources[] = {{file, {}},
                                                         {"base: " + base, {}},
                                                         {"", {.sets = {{deprecated, value}}}},
                                                         {"", {.sets = {section}}},
                                                         {"", {.environment = environment}},
                                                         {"", {.arguments = {section}}},
                                                         {"", {.layers = {{"axis", {{deprecated, value}}}}}}};
    for (const auto& [text, overrides] : sources) {
      EXPECT_EQ(resolved(text, overrides), expected);
      EXPECT_FALSE(warnings_.empty());
    }
    EXPECT_TRUE(misspelled_variables(environment).empty());
  }
}

TEST_F(Aliases, RenamesNestedSection) {
  EXPECT_EQ(parse("trainer: {slow: {peer: 1, factor: 3}}").value().trainer.straggler.factor, 3);
  EXPECT_EQ(warnings_,
            std::vector<std::string>{"run.yaml:1:11: `trainer.slow` is deprecated; use `trainer.straggler`"});
}

TEST_F(Aliases, DeprecatedHeartbeatIsTheInterval) {
  const TimeoutOptions timeouts = parse("deadlines: {silence: 9 s, heartbeat: 2 s}").value().timeouts;
  EXPECT_EQ(timeouts.heartbeat_interval, 2s);
  EXPECT_EQ(timeouts.heartbeat, 9s);
  EXPECT_FALSE(parse("timeouts: {silence: 20 s, heartbeat: 4 s}")) << "only the section was migrated";
}

TEST_F(Aliases, RenamesValueAndShorthand) {
  for (const Overrides& overrides :
       {Overrides{.sets = {{"synchronization.mode", "bulk"}}},
        Overrides{.sets = {{"synchrony", "{mode: bulk}"}}}, Overrides{.sets = {{"synchrony", "bulk"}}},
        Overrides{.environment = Environment{{"GOSSAMER_SYNCHRONY", "bulk"}}},
        Overrides{.arguments = {{"synchrony", "\"bulk\""}}}}) {
    EXPECT_EQ(parse("synchronization: {mode: stale}", overrides).value().synchronization.mode,
              Synchronization::sync);
    ASSERT_FALSE(warnings_.empty());
    EXPECT_TRUE(warnings_.back().ends_with("`bulk` is deprecated; use `sync`")) << warnings_.back();
  }
  EXPECT_EQ(parse("name: bulk").value().name, "bulk");
}

TEST_F(Aliases, RejectsBothNamesInOneSource) {
  for (const std::string& message :
       {resolve("outer: {rate: 0.5, lr: 0.7}"), resolve("outer: {lr: 0.7, rate: 0.5}"),
        resolve("deadlines: {join: 1 s}\ntimeouts: {stop: 1 s}"),
        resolve("", {.sets = {{"outer.lr", "0.5"}, {"outer.rate", "0.7"}}}),
        resolve("", {.sets = {{"outer", "{rate: 0.5}"}, {"outer.lr", "0.7"}}}),
        resolve("", {.environment = Environment{{"GOSSAMER_OUTER_LR", "1"}, {"GOSSAMER_OUTER_RATE", "2"}}}),
        resolve("", {.arguments = {{"synchrony", "async"}, {"synchronization", "sync"}}})})
    EXPECT_NE(message.find("are the same key; keep only"), std::string::npos) << message;
}

TEST_F(Aliases, FlagsOverrideFileUnderEitherName) {
  EXPECT_EQ(parse("outer: {rate: 0.5}", {.sets = {{"outer.lr", "0.7"}}}).value().outer.lr, 0.7);
  EXPECT_EQ(parse("outer: {lr: 0.5}", {.sets = {{"outer.rate", "0.7"}}}).value().outer.lr, 0.7);
}

}  // namespace
}  // namespace gossamer
