#include "simulator/rules/rule_settings.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <string_view>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/option_list.h"
#include "runtime/config/placement.h"

namespace gossamer::sim {
namespace {

// The keys and sections that apply to a rule. All others must keep their defaults, including future ones.
constexpr auto kRuleKeys = std::to_array<std::string_view>({"name",
                                                            "seed",
                                                            "seeds",
                                                            "topology",
                                                            "compression",
                                                            "check_memory",
                                                            "transport",
                                                            "control",
                                                            "timeouts",
                                                            "report.interval_steps",
                                                            "report.evaluate_every_epochs",
                                                            "report.save_models",
                                                            "trainer.steps",
                                                            "trainer.epochs",
                                                            "trainer.batch_size",
                                                            "trainer.gradient_accumulation_steps",
                                                            "trainer.data",
                                                            "trainer.partition",
                                                            "trainer.schedule",
                                                            "trainer.optimizer.learning_rate"});

bool is_within(std::string_view key, std::string_view section) {
  return key == section || (key.starts_with(section) && key[section.size()] == '.');
}

bool applies_to_rules(std::string_view key) {
  if (key == "compression.warmup") return false;  // it counts the rounds of a mixer
  return std::ranges::any_of(kRuleKeys, [key](std::string_view section) { return is_within(key, section); });
}

std::string_view remedy_for(std::string_view key) {
  if (is_within(key, "trainer.straggler") || key == "trainer.min_step_time")
    return "describe the peers' speeds in `network`";
  if (key == "trainer.time") return "pass sweep() a `budget` of time";
  if (is_within(key, "checkpoint") || is_within(key, "membership") || is_within(key, "report") ||
      key == "synchronization.mode")
    return "pass a training function instead of the task";
  return "write it into the rule";
}

}  // namespace

Result<> check_rule_run(const RunConfig& run) {
  const Overrides nothing_else{
      .sets = {{"algorithm", std::string(kCustomAlgorithm)}, {"trainer.task", "pytorch"}},
      .peers = run.topology.peers,
      .environment = Environment(),
      .simulated = run.simulated};
  GOSSAMER_TRY_ASSIGN(RunConfig plain, parse_run_config("", "rule", nothing_else));
  // A rule has neither checkpoints nor a dashboard, so it is harmless to turn them off.
  if (!run.checkpoint.enabled()) plain.checkpoint = run.checkpoint;
  if (run.report.watch == "off") plain.report.watch = run.report.watch;

  RunConfig given = run;
  const std::vector<Option> defaults = options_of(plain);
  for (const Option& option : options_of(given)) {
    if (applies_to_rules(option.key) || !option.value.text) continue;
    if (option.value.text() == option_for(option.key, defaults).value.text()) continue;
    return fail(Errc::invalid_argument, fmt::format("{}: a rule would ignore this setting; remove it, and {}",
                                                    option.key, remedy_for(option.key)));
  }

  GOSSAMER_TRY(check_peer_count(run.topology.peers));
  GOSSAMER_TRY(make_compressor(run.compression));
  given.compression = {};  // unlike a script's own mixing, a rule can use the codec
  return given_names(run.topology).apply(check_exchange(given));
}

}  // namespace gossamer::sim
