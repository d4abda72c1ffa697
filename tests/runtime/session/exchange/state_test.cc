// Tests saving, loading and re-anchoring of algorithm state.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <mutex>
#include <set>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/config/option_list.h"
#include "runtime/config/run_config.h"
#include "runtime/group/data_plane/config_fields.h"
#include "tests/base/saved_state.h"
#include "tests/runtime/session/sessions.h"

namespace gossamer::state_test {
namespace {

using testing_support::exchange_of;
using testing_support::must_run;
using testing_support::run_peers;

constexpr std::size_t kFloats = 40;
constexpr double kStateLr = 0.05;

struct Saved {
  std::vector<float> model = std::vector<float>(kFloats);
  std::string state;
};

// Runs SGD steps [first, last) towards a target that changes with every step.
Result<> train(ExchangeSession& session, std::vector<float>& model, std::uint64_t first, std::uint64_t last) {
  std::vector<float> gradient(kFloats);
  for (std::uint64_t step = first; step < last; ++step) {
    for (std::size_t i = 0; i < kFloats; ++i)
      gradient[i] = model[i] - std::sin(static_cast<float>(7 * session.group().rank() + 3 * step + i));
    if (session.needs_gradients()) GOSSAMER_TRY(session.gradient(std::span(gradient), kStateLr));
    for (std::size_t i = 0; i < kFloats; ++i) model[i] -= static_cast<float>(kStateLr) * gradient[i];
    GOSSAMER_TRY(session.exchange(std::span(model), kStateLr));
  }
  return {};
}

Result<> end(ExchangeSession& session, std::vector<float>& model) {
  GOSSAMER_TRY(session.finish(std::span(model), kStateLr));
  return session.leave();
}

void expect_bitwise_resume(const ExchangeOptions& exchange) {
  const std::size_t peers = exchange.topology.peers;
  std::vector<Saved> saved(peers), straight(peers), resumed(peers), never_saved(peers);
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float>& model = straight[session.group().rank()].model;
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY(train(session, model, 0, 7));
    Writer writer;
    GOSSAMER_TRY(session.algorithm_state().save(std::span(model), kStateLr, StateWriter(writer)));
    saved[session.group().rank()] = {model, writer.string()};
    GOSSAMER_TRY(train(session, model, 7, 16));
    return end(session, model);
  });
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float>& model = resumed[session.group().rank()].model;
    GOSSAMER_TRY(session.start(model));
    model = saved[session.group().rank()].model;
    GOSSAMER_TRY_ASSIGN(const StateReader reader, StateReader::open(saved[session.group().rank()].state));
    GOSSAMER_TRY(session.algorithm_state().load(reader));
    GOSSAMER_TRY(train(session, model, 7, 16));
    return end(session, model);
  });
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float>& model = never_saved[session.group().rank()].model;
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY(train(session, model, 0, 16));
    return end(session, model);
  });
  for (std::size_t peer = 0; peer < peers; ++peer) {
    EXPECT_EQ(straight[peer].model, resumed[peer].model) << "peer " << peer;
    EXPECT_EQ(straight[peer].model, never_saved[peer].model) << "peer " << peer << " was affected by save()";
  }
}

// Returns the algorithm's preset with a compatible topology.
ExchangeOptions exchange_for(const std::string& name, const std::string& more = "") {
  const Algorithm& algorithm = *find_algorithm(name);
  const Shape shape = algorithm.shape;
  auto exchange =
      parse_run_config(fmt::format("{{algorithm: {}, topology: {{family: {}, peers: 4}}{}}}", name,
                                   shape == Shape::star                             ? "star"
                                   : shape == Shape::tree                           ? "path"
                                   : shape == Shape::fixed || !algorithm.uses_graph ? "ring"
                                                                                    : "one-peer-hypercube",
                                   more),
                       "test", {.external_loop = true});
  EXPECT_TRUE(exchange) << exchange.error().message;
  exchange->transport.backend = "loopback";
  return *exchange;
}

class SavedState : public ::testing::TestWithParam<std::string> {};

TEST_P(SavedState, ResumesBitwise) { expect_bitwise_resume(exchange_for(GetParam())); }

const std::string kDelayed = ", overlap: delayed";

class SavedWhileInFlight : public ::testing::TestWithParam<std::string> {};

TEST_P(SavedWhileInFlight, ResumesBitwise) { expect_bitwise_resume(exchange_for(GetParam(), kDelayed)); }

TEST(SavedBetweenHops, ResumesBitwise) {
  ExchangeOptions exchange = exchange_for("d-psgd", kDelayed);
  exchange.compression.codec = CodecId::dither8;
  exchange.mixing.options["hops"] = 2.0;
  exchange.mixing.blocking_hops = 1;
  expect_bitwise_resume(exchange);
}

// Returns the synchronous algorithms that support these options.
std::vector<std::string> algorithms_with(const std::string& more) {
  std::vector<std::string> all;
  for (const Algorithm& algorithm : algorithms())
    if (const std::string name(algorithm.name);
        !algorithm.asynchronous && check_exchange(exchange_for(name, more)))
      all.push_back(name);
  return all;
}

std::string test_name(const ::testing::TestParamInfo<std::string>& info) {
  std::string name = info.param;
  std::replace(name.begin(), name.end(), '-', '_');
  return name;
}

TEST(Containment, BadWeightReachesNoOtherPeer) {
  for (const Algorithm& algorithm : algorithms()) {
    const auto results = run_peers(exchange_for(std::string(algorithm.name)), kFloats,
                                   [&](ExchangeSession& session) -> Result<> {
                                     std::vector<float> model(kFloats);
                                     GOSSAMER_TRY(session.start(model));
                                     Result<> status = train(session, model, 0, 5);
                                     if (session.group().rank() == 2) {
                                       std::vector<float> gradient(kFloats);
                                       if (status) status = session.gradient(std::span(gradient), kStateLr);
                                       model[7] = 1e6f;
                                       return status ? session.exchange(std::span(model), kStateLr) : status;
                                     }
                                     if (status) status = train(session, model, 5, 10);
                                     if (status) status = end(session, model);
                                     EXPECT_LT(std::abs(model[7]), 2) << algorithm.name;
                                     return status;
                                   });
    for (const Result<>& result : results) {
      ASSERT_FALSE(result) << algorithm.name;
      EXPECT_NE(result.error().message.find("to 1e+06"), std::string::npos)
          << algorithm.name << ": " << result.error().message;
    }
  }
}

// Returns the peers' final models. With `segmented`, the session sees three segments that straddle its
// chunks.
std::vector<std::vector<float>> train_in_segments(const ExchangeOptions& exchange, bool segmented) {
  std::vector<std::vector<float>> models(exchange.topology.peers);
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float>& values = models[session.group().rank()];
    values.assign(kFloats, static_cast<float>(session.group().rank()));
    const VectorSegment segments[] = {{&values[0], 0, 5}, {&values[5], 5, 0}, {&values[5], 5, kFloats - 5}};
    Vector vector{std::span(values)};
    if (segmented) vector.segments = segments;
    testing_support::ModelAt state(vector);
    GOSSAMER_TRY(session.start(state));
    for (std::size_t step = 0; step < 5; ++step) {
      for (std::size_t i = 0; i < kFloats; ++i)
        values[i] += std::sin(static_cast<float>(7 * session.group().rank() + step + i));
      GOSSAMER_TRY(session.gradient(vector, kStateLr));
      GOSSAMER_TRY(session.exchange(vector, kStateLr));
    }
    GOSSAMER_TRY(session.finish(vector, kStateLr));
    return session.leave();
  });
  return models;
}

TEST(Segments, MatchOneArrayBitwise) {
  std::size_t tested = 0;
  for (const std::string more :
       {"", ", overlap: delayed", ", compression: {codec: bf16}", ", synchronization: {average_every: 2}"})
    for (const Algorithm& algorithm : algorithms()) {
      const std::string name(algorithm.name);
      if (algorithm.asynchronous || !supports_segments(exchange_for(name))) continue;
      const ExchangeOptions exchange = exchange_for(name, more + ", buffer_mib: 0.001");
      if (!check_exchange(exchange) || !supports_segments(exchange)) continue;
      EXPECT_EQ(train_in_segments(exchange, true), train_in_segments(exchange, false)) << name << more;
      ++tested;
    }
  EXPECT_GE(tested, 8u);
}

INSTANTIATE_TEST_SUITE_P(, SavedState, ::testing::ValuesIn(algorithms_with("")), test_name);
INSTANTIATE_TEST_SUITE_P(, SavedWhileInFlight, ::testing::ValuesIn(algorithms_with(kDelayed)), test_name);

TEST(SavedStateOfLocalSteps, ResumesBetweenExchanges) {
  ExchangeOptions exchange = exchange_of("choco-sgd", "ring", 3);
  exchange.synchronization.local_steps = 3;  // the state is saved after step 7
  expect_bitwise_resume(exchange);
}

// Asynchronous runs are not reproducible, so check only that the mean is preserved.
TEST(SavedStateOfAsynchronousPeers, PreservesMean) {
  const ExchangeOptions exchange = exchange_for("ad-psgd");
  std::vector<Saved> saved(4);
  std::vector<float> mean(kFloats);
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(kFloats), now(kFloats);
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY(train(session, model, 0, 50));
    Writer writer;
    GOSSAMER_TRY(session.algorithm_state().save(std::span(model), kStateLr, StateWriter(writer)));
    saved[session.group().rank()] = {model, writer.string()};
    GOSSAMER_TRY(session.average(std::span(model), std::span(now)));
    if (session.group().rank() == 0) mean = now;
    return end(session, model);
  });
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(kFloats), now(kFloats);
    GOSSAMER_TRY(session.start(model));
    model = saved[session.group().rank()].model;
    GOSSAMER_TRY_ASSIGN(const StateReader reader, StateReader::open(saved[session.group().rank()].state));
    GOSSAMER_TRY(session.algorithm_state().load(reader));
    for (int step = 0; step < 50; ++step) GOSSAMER_TRY(session.exchange(std::span(model), kStateLr));
    GOSSAMER_TRY(session.finish(std::span(model), kStateLr));
    GOSSAMER_TRY(session.average(std::span(model), std::span(now)));
    for (std::size_t i = 0; i < kFloats; ++i) EXPECT_NEAR(now[i], mean[i], 1e-5);
    return session.leave();
  });
}

class ResetAlgorithm : public ::testing::TestWithParam<std::string> {};

// After replacing the weights, two runs with different histories must continue identically.
void expect_fresh_start(const ExchangeOptions& exchange, float spread) {
  std::vector<Saved> results[2] = {std::vector<Saved>(4), std::vector<Saved>(4)};
  for (const int history : {0, 1}) {
    must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
      std::vector<float>& model = results[history][session.group().rank()].model;
      std::ranges::fill(model, history == 0 ? 3.f : -2.f);
      GOSSAMER_TRY(session.start(model));
      GOSSAMER_TRY(train(session, model, 50 * history, 50 * history + 6));
      const std::vector<float> loaded(kFloats, 0.5f + spread * static_cast<float>(session.group().rank()));
      std::ranges::copy(loaded, model.begin());
      GOSSAMER_TRY(session.algorithm_state().reset(std::span(model)));
      EXPECT_EQ(model, loaded);
      GOSSAMER_TRY(train(session, model, 6, 12));
      return end(session, model);
    });
  }
  for (PeerId peer = 0; peer < 4; ++peer)
    EXPECT_EQ(results[0][peer].model, results[1][peer].model) << "peer " << peer;
}

TEST_P(ResetAlgorithm, ForgetsHistory) { expect_fresh_start(exchange_for(GetParam()), 0); }
INSTANTIATE_TEST_SUITE_P(, ResetAlgorithm, ::testing::ValuesIn(algorithms_with("")), test_name);

TEST(ResetPending, ForgetsDelayedResultsAndOuterState) {
  expect_fresh_start(exchange_for("all-reduce", kDelayed), 0);
  expect_fresh_start(exchange_for("choco-sgd", kDelayed), 0.1f);
  expect_fresh_start(exchange_for("d-psgd", ", outer: {lr: 0.7, momentum: 0.9}"), 0.1f);
}

TEST(ResetPending, DifferentModelsConvergeToTheirMean) {
  for (const char* algorithm : {"choco-sgd", "ad-psgd"}) {
    must_run(exchange_for(algorithm), kFloats, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(kFloats);
      GOSSAMER_TRY(session.start(model));
      GOSSAMER_TRY(train(session, model, 0, 6));
      std::ranges::fill(model, static_cast<float>(10 + session.group().rank()));
      GOSSAMER_TRY(session.algorithm_state().reset(std::span(model)));
      for (int step = 0; step < 100; ++step) {
        GOSSAMER_TRY(session.exchange(std::span(model), 0));
        GOSSAMER_TRY(session.algorithm_state().flush(std::span(model), 0));
      }
      EXPECT_NEAR(model[0], 11.5, 1e-2) << algorithm;
      return end(session, model);
    });
  }
}

TEST(AlgorithmStateLoad, RejectsOtherTopologyWithoutEffect) {
  std::vector<Writer> states(4);
  for (const std::string family : {"ring", "path"}) {
    must_run(exchange_of("choco-sgd", family, 4), kFloats, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(kFloats);
      GOSSAMER_TRY(session.start(model));
      if (family == "path") {
        GOSSAMER_TRY_ASSIGN(const StateReader reader,
                            StateReader::open(states[session.group().rank()].view()));
        const auto loaded = session.algorithm_state().load(reader);
        EXPECT_TRUE(!loaded && loaded.error().message.find("is now '{family: path}'") != std::string::npos);
      }
      GOSSAMER_TRY(train(session, model, 0, 3));
      Writer& saved = states[session.group().rank()];
      saved = {};
      GOSSAMER_TRY(session.algorithm_state().save(std::span(model), kStateLr, StateWriter(saved)));
      return end(session, model);
    });
  }
}

TEST(AlgorithmStateLoad, RejectsOtherRoundOrModel) {
  const ExchangeOptions exchange = exchange_of("choco-sgd", "ring", 3);
  std::vector<std::string> early(3), late(3);
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(kFloats);
    GOSSAMER_TRY(session.start(model));
    for (auto* states : {&early, &late}) {
      GOSSAMER_TRY(train(session, model, 0, 2));
      Writer writer;
      GOSSAMER_TRY(session.algorithm_state().save(std::span(model), kStateLr, StateWriter(writer)));
      (*states)[session.group().rank()] = writer.string();
      GOSSAMER_TRY_ASSIGN(const StateReader reader, StateReader::open(early[session.group().rank()]));
      EXPECT_EQ(session.algorithm_state().load(reader).error().code, Errc::invalid_argument)
          << "after the first step";
    }
    return end(session, model);
  });
  const auto load = [&](std::size_t floats, const std::function<std::string(PeerId)>& state) {
    std::string errors;
    for (const auto& result : run_peers(exchange, floats, [&](ExchangeSession& session) -> Result<> {
           std::vector<float> model(floats);
           GOSSAMER_TRY(session.start(model));
           const std::string bytes = state(session.group().rank());
           GOSSAMER_TRY_ASSIGN(const StateReader reader, StateReader::open(bytes));
           GOSSAMER_TRY(session.algorithm_state().load(reader));
           return session.average(std::span(model), std::span(model));
         }))
      if (!result) errors += result.error().message + "\n";
    return errors;
  };
  EXPECT_NE(load(kFloats, [&](PeerId p) { return p == 1 ? early[p] : late[p]; })
                .find("peer 0 has algorithm state from exchange 4, but peer 1 from exchange 2"),
            std::string::npos);
  EXPECT_NE(load(kFloats + 1, [&](PeerId p) { return late[p]; }).find("saved with a different configuration"),
            std::string::npos);
  const std::string errors =
      load(kFloats, [&](PeerId p) { return p == 1 ? gossamer::SavedState().bytes() : late[p]; });
  EXPECT_NE(errors.find("'session' is missing"), std::string::npos) << errors;
  EXPECT_NE(errors.find("peer 1 rejected its saved algorithm state"), std::string::npos);
}

TEST(SavedSettings, KeyThatTheCheckpointLacksHadItsDefault) {
  const SavedSettings saved{{"algorithm", "d-psgd"}};
  EXPECT_FALSE(find_changed_setting(saved, {{"algorithm", "d-psgd"}, {"synchronization.local_steps", "1"}}));
  const auto changed =
      find_changed_setting(saved, {{"algorithm", "d-psgd"}, {"synchronization.local_steps", "2"}});
  ASSERT_TRUE(changed);
  EXPECT_EQ(changed->name, "synchronization.local_steps");
  EXPECT_TRUE(find_changed_setting(saved, {{"algorithm", "sgp"}}));
  EXPECT_TRUE(find_changed_setting(saved, {}));
}

RunConfig script_config(const std::string& yaml) {
  return parse_run_config(yaml, "run.yaml", {.environment = Environment(), .external_loop = true}).value();
}

SavedSettings recorded_settings(const RunConfig& run) {
  return by_name(algorithm_settings(run, Layout::flat(kFloats)));
}

// A checkpoint sees only ExchangeOptions, so it would record the default of a field outside of them.
TEST(SavedSettings, EveryKeyOfTheirScopeIsAnExchangeOption) {
  const Paths paths;
  RunConfig keys;
  for (const Option& declared : options_of(keys)) {
    if (declared.scope != OptionScope::checkpoint || !declared.value.set) continue;
    std::vector<std::string> values{"true", "false", "2", "4", "0.25", "0.5", "d-psgd", "sgp"};
    const Condition choices{.where = declared.value.type};
    for (const std::string_view choice : choices.values()) values.emplace_back(choice);
    std::set<std::string> seen;
    for (const std::string& value : values) {
      RunConfig run;
      const auto document = YamlDocument::parse(value, "value");
      if (!document) continue;  // a part of a range, such as "1]"
      option_for(declared.key, options_of(run)).value.set(document->top(), paths);
      if (!document->finish()) continue;
      RunConfig exchange;
      static_cast<ExchangeOptions&>(exchange) = run;
      seen.insert(option_for(declared.key, options_of(exchange)).value.text());
    }
    EXPECT_GE(seen.size(), 2u) << declared.key << " must be a field of ExchangeOptions, or needs values here";
  }
}

TEST(SavedSettings, ScopeDecidesWhoNoticesAChange) {
  const std::string common = "algorithm: d-psgd\noverlap: delayed\nmembership: {mode: elastic}\n";
  const RunConfig plain = script_config(common);
  const std::pair<const char*, OptionScope> changes[] = {
      {"name: other", OptionScope::process},
      {"control: {port: 29400, interface: eth1}", OptionScope::process},
      {"transport: {gpu_memory: staged}", OptionScope::process},
      {"seed: 2", OptionScope::job},
      {"timeouts: {stall: 1 min}", OptionScope::job},
      {"topology: {peers: 5}", OptionScope::job},
      {"mixing: {lookahead: true}", OptionScope::job},
      {"mixing: {optimizer_state_every: 5}", OptionScope::job},
      {"mixing: {hops: 2}", OptionScope::checkpoint},
      {"compression: {codec: bf16}", OptionScope::checkpoint},
      {"topology: {family: star}", OptionScope::checkpoint},
      {"topology: {weights: lazy}", OptionScope::checkpoint}};
  for (const auto& [change, scope] : changes) {
    const RunConfig run = script_config(common + change);
    EXPECT_NE(to_yaml(run), to_yaml(plain)) << change;
    EXPECT_EQ(hash_of(exchange_settings(run)) != hash_of(exchange_settings(plain)), scope >= OptionScope::job)
        << change;
    EXPECT_EQ(find_changed_setting(recorded_settings(plain), recorded_settings(run)).has_value(),
              scope == OptionScope::checkpoint)
        << change;
  }
}

TEST(SavedSettings, PeersCompareTheirNamesButNotTheirPlaces) {
  const auto hash = [](std::string_view peers) {
    return hash_of(exchange_settings(script_config(fmt::format("topology: {{peers: [{}]}}", peers))));
  };
  EXPECT_EQ(hash("{name: a, host: x}, {name: b, host: y}"), hash("{name: a, host: x}, {name: b, host: z}"));
  EXPECT_NE(hash("{name: a}, {name: b}"), hash("{name: a}, {name: c}"));
}

// Existing checkpoints contain the hashes of these texts.
TEST(SavedSettings, GraphsKeepTheirFingerprints) {
  const auto recorded = [](std::string_view graph, const std::string& key) {
    return recorded_settings(
        script_config(fmt::format("algorithm: sgp\ntopology: {{peers: 2, {}}}", graph)))[key];
  };
  const std::string_view edges = "directed: true, edges: [[0, 1], [1, 0]]";
  EXPECT_EQ(recorded(edges, "topology.graph.directed"), "true");
  EXPECT_EQ(recorded(edges, "topology.graph.edges"), fingerprint("", "- [0, 1]\n- [1, 0]\n").value);
  EXPECT_EQ(recorded(fmt::format("schedule: [{{family: ring}}, {{{}}}]", edges), "topology.schedule"),
            fingerprint("", "- {family: ring}\n- directed: true\nedges:\n- [0, 1]\n- [1, 0]\n").value);
}

}  // namespace
}  // namespace gossamer::state_test
