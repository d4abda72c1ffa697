// Follows the advice of the validator's errors, for generated settings and every front end.
//
// Like a user, the test sees only the text of an error, and applies it by editing the settings.
#include "runtime/config/check_run.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <map>
#include <random>
#include <string>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/combinations.h"

namespace gossamer::check_run_test {
namespace {

using Settings = std::map<std::string, std::string>;

struct FrontEnd {
  const char* name;
  bool is_script = true;
  bool simulated = false;
  ScriptTraits script = {};
};

void PrintTo(const FrontEnd& front_end, std::ostream* out) { *out << front_end.name; }

constexpr FrontEnd kFrontEnds[] = {
    {.name = "trainer", .is_script = false},
    {.name = "simulated_trainer", .is_script = false, .simulated = true},
    {.name = "cpp", .script = {ScriptApi::cpp}},
    {.name = "cpp_nodes", .script = {ScriptApi::cpp, true}},
    {.name = "pytorch", .script = {ScriptApi::pytorch}},
    {.name = "pytorch_nodes", .script = {ScriptApi::pytorch, true}},
    {.name = "simulated_pytorch", .simulated = true, .script = {ScriptApi::pytorch}},
    {.name = "numpy", .script = {ScriptApi::numpy}},
};

// Returns an empty string if the front end accepts the settings.
std::string error_of(const FrontEnd& front_end, const Settings& settings) {
  const Overrides overrides{.sets = {settings.begin(), settings.end()},
                            .peers = kCombinedPeers,
                            .environment = Environment{},
                            .external_loop = front_end.is_script,
                            .simulated = front_end.simulated,
                            .script = front_end.script};
  const auto run =
      parse_run_config(front_end.is_script ? "" : "trainer: {task: quadratic}", "run", overrides);
  if (!run) return run.error().message;
  const Result<> status = check_run(*run);
  return status ? "" : status.error().message;
}

// Returns groups of keys that each select one feature.
std::vector<Settings> features(const FrontEnd& front_end) {
  std::vector<Settings> all = {
      {{"overlap", "backward"}},
      {{"overlap", "layerwise"}, {"bucket_mib", "auto"}},
      {{"bucket_mib", "4"}},
      {{"lr_scale", "2"}},
      {{"preset", "tuned"}},
      {{"balance", "auto"}},
      {{"balance", "[2, 1]"}},
      {{"mixing.order", "combine-then-adapt"}},
      {{"mixing.optimizer_state_every", "4"}},
      {{"mixing.hops", "2"}},
      {{"mixing.blocking_hops", "1"}, {"overlap", "delayed"}},
      {{"mixing.lookahead", "true"}},
      {{"synchronization.max_skips", "2"}},
      {{"synchronization.backup_workers", "3"}},
      {{"synchronization.mixing_steps", "2"}},
      {{"synchronization.fragments", "5"}},
      {{"synchronization.local_sgd_start_step", "5"}, {"exact_steps", "9"}},
      {{"compression.codec", "random-k"}, {"compression.unbiased", "true"}},
      {{"compression.codec", "top-k"}, {"compression.warmup", "4"}},
      {{"compression.ratio", "0.1"}},
      {{"outer.nesterov", "true"}},
      {{"outer.pull", "0.5"}},
      {{"membership.mode", "elastic"}, {"membership.min_peers", "9"}},
      {{"membership.mode", "elastic"}, {"membership.max_peers", "16"}},
      {{"membership.min_peers", "2"}},
      {{"transport.ucx_tls", "tcp"}, {"transport.provider", "tcp"}},
      {{"topology.family", "ring"}, {"topology.weights", "metropolis"}},
      {{"topology.edges", "[[0, 1], [2, 3]]"}},
      {{"topology.family", "function"}},
  };
  if (!front_end.is_script) {
    all.push_back({{"trainer.optimizer.clip", "1"}});
    all.push_back({{"trainer.optimizer.momentum", "0.9"}, {"trainer.optimizer.nesterov", "true"}});
    all.push_back({{"trainer.optimizer.name", "adamw"}});
    all.push_back({{"trainer.adapt_every", "10"}});
    all.push_back({{"trainer.time", "1 s"}});
    all.push_back({{"trainer.gradient_accumulation_steps", "4"}});
  }
  for (const Choice& choice : choices()) {
    Settings& settings = all.emplace_back();
    for (const Choice::Setting& setting : choice.settings) settings.emplace(setting.key, setting.value);
  }
  return all;
}

std::vector<std::string> split_at(std::string text, const std::string& separator) {
  std::vector<std::string> parts;
  for (;;) {
    const std::size_t end = text.find(separator);
    parts.push_back(text.substr(0, end));
    if (end == std::string::npos) return parts;
    text.erase(0, end + separator.size());
  }
}

// Removes a key or a whole section, and returns whether it was set.
bool erase_key(Settings& settings, const std::string& key) {
  const auto matches = [&](const auto& entry) {
    return entry.first == key || entry.first.starts_with(key + ".");
  };
  return std::erase_if(settings, matches) > 0;
}

// Applies a text such as "set `a: 1` and `b: 2` and remove `c`".
Settings follow(Settings settings, const std::string& remedy) {
  const std::vector<std::string> parts = split_at(remedy, "`");
  for (std::size_t quoted = 1; quoted < parts.size(); quoted += 2) {
    const std::vector<std::string> key_and_value = split_at(parts[quoted], ": ");
    const std::string& key = key_and_value.front();
    if (key_and_value.size() == 1) {
      EXPECT_TRUE(erase_key(settings, key)) << key << " is not set";
      continue;
    }
    if (key == "topology.family") {  // a family replaces an edge list
      erase_key(settings, "topology.edges");
      erase_key(settings, "topology.directed");
    }
    settings[key] = key_and_value.back();
  }
  return settings;
}

// Applies each value of a text such as "set codec: top-k or random-k", from an error about the key
// `rejected`. The text omits the section if both keys are in the same one.
std::vector<Settings> follow_each_value(const Settings& settings, const std::string& remedy,
                                        const std::string& rejected) {
  static const std::vector<std::string> kKeys = run_config_keys();
  const std::vector<std::string> key_and_values = split_at(remedy.substr(std::string("set ").size()), ": ");
  std::string key = rejected.substr(0, rejected.rfind('.') + 1) + key_and_values.front();
  if (std::ranges::count(kKeys, key) == 0) key = key_and_values.front();
  std::vector<Settings> results;
  for (const std::string& list : split_at(key_and_values.back(), " or ")) {
    for (const std::string& value : split_at(list, ", ")) results.emplace_back(settings)[key] = value;
  }
  return results;
}

// Checks every alternative that `error` offers, and returns their number.
int follow_all_remedies(const FrontEnd& front_end, const Settings& settings, const std::string& error) {
  int followed = 0;
  for (const std::string& remedy : split_at(split_at(error, "; ").back(), ", or ")) {
    if (remedy.starts_with("set `") || remedy.starts_with("remove `")) {
      EXPECT_EQ(error_of(front_end, follow(settings, remedy)), "") << "after: " << remedy;
      ++followed;
    } else if (remedy.starts_with("set ")) {
      for (const Settings& changed : follow_each_value(settings, remedy, split_at(error, ": ").at(1))) {
        EXPECT_EQ(error_of(front_end, changed), "") << "with " << testing::PrintToString(changed);
        ++followed;
      }
    } else {
      EXPECT_THAT(remedy, testing::Not(testing::HasSubstr(": ")))
          << "a setting in free text is not validated";
    }
  }
  return followed;
}

class Validator : public testing::TestWithParam<FrontEnd> {};
INSTANTIATE_TEST_SUITE_P(, Validator, testing::ValuesIn(kFrontEnds), testing::PrintToStringParamName());

TEST_P(Validator, AcceptsEverySettingThatItRecommends) {
  constexpr int kConfigsPerAlgorithm = 12;
  const std::vector<Settings> all = features(GetParam());
  const std::string name = GetParam().name;
  std::seed_seq seed(name.begin(), name.end());
  std::mt19937 random(seed);
  std::vector<std::string> names = {"auto"};
  for (const Algorithm& algorithm : algorithms()) names.emplace_back(algorithm.name);

  int followed = 0;
  for (const std::string& algorithm : names) {
    for (int number = 0; number < kConfigsPerAlgorithm; ++number) {
      Settings settings = {{"algorithm", algorithm}};
      const int feature_count = 1 + number % 3;
      for (int i = 0; i < feature_count; ++i) {
        const Settings& feature = all[random() % all.size()];
        if (feature.begin()->first.starts_with("topology.")) erase_key(settings, "topology");
        for (const auto& [key, value] : feature) settings[key] = value;
      }
      const std::string error = error_of(GetParam(), settings);
      if (error.empty()) continue;
      SCOPED_TRACE(testing::PrintToString(settings) + "\n" + error);
      const int remedies = follow_all_remedies(GetParam(), settings, error);
      EXPECT_TRUE(remedies > 0 || error.ends_with("; remove it")) << "the error has no remedy";
      followed += remedies;
    }
  }
  EXPECT_GT(followed, 200);
}

TEST_P(Validator, RecommendsLayerwiseModelsOnlyToTheTrainer) {
  const std::string error = error_of(GetParam(), {{"algorithm", "qg-dsgdm"}, {"overlap", "delayed"}});
  if (GetParam().is_script)
    EXPECT_THAT(error, testing::EndsWith("; set `overlap: none`"));
  else
    EXPECT_THAT(error, testing::EndsWith("; set `overlap: layerwise`, or set `overlap: none`"));
}

TEST_P(Validator, CombinesRemediesOfIndependentConflicts) {
  const Settings settings = {{"algorithm", "qg-dsgdm"}, {"overlap", "delayed"}, {"outer.nesterov", "true"}};
  EXPECT_THAT(error_of(GetParam(), settings), testing::EndsWith(" and `outer.nesterov: false`"));
}

TEST(FrontEnds, RejectWhatTheyCannotApply) {
  const auto rejecting = [](const Settings& settings) {
    std::string names;
    for (const FrontEnd& front_end : kFrontEnds) {
      if (!error_of(front_end, settings).empty()) names += fmt::format(" {}", front_end.name);
    }
    return names;
  };
  const std::string trainers = " trainer simulated_trainer";
  const std::string scripts = " cpp cpp_nodes pytorch pytorch_nodes simulated_pytorch numpy";
  EXPECT_EQ(rejecting({}), "");
  EXPECT_EQ(rejecting({{"algorithm", "all-reduce"}, {"overlap", "backward"}}), trainers);
  EXPECT_EQ(rejecting({{"algorithm", "d-psgd"}, {"overlap", "layerwise"}}), scripts);
  EXPECT_EQ(rejecting({{"algorithm", "all-reduce"}, {"overlap", "layerwise"}}),
            " cpp_nodes pytorch_nodes numpy");
  EXPECT_EQ(
      rejecting({{"algorithm", "all-reduce"}, {"overlap", "layerwise"}, {"priority_scheduling", "true"}}),
      scripts);
  EXPECT_EQ(rejecting({{"algorithm", "clipped-gossip"}}), " cpp_nodes pytorch_nodes");
  EXPECT_EQ(rejecting({{"membership.mode", "elastic"}}), " cpp_nodes");
  EXPECT_EQ(rejecting({{"membership.mode", "elastic"}, {"membership.max_peers", "16"}}),
            " cpp_nodes simulated_pytorch");
  // The trainer's default optimizer is plain SGD, to which these two do not apply.
  EXPECT_EQ(rejecting({{"lr_scale", "2"}}), trainers + " numpy");
  EXPECT_EQ(rejecting({{"mixing.optimizer_state_every", "4"}}), trainers + " numpy");
}

}  // namespace
}  // namespace gossamer::check_run_test
