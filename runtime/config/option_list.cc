#include "runtime/config/option_list.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <iterator>
#include <set>

#include "base/check.h"
#include "kernels/quantizer.h"
#include "runtime/config/composition.h"
#include "runtime/config/option_values.h"
#include "runtime/config/peer_variables.h"
#include "runtime/config/presets.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"
#include "transports/factory/transports.h"

namespace gossamer {
namespace {

using namespace option_values;

constexpr CountRange kAtLeastOne{.min = 1};
constexpr CountRange kUpToMillion{.min = 1, .max = 1'000'000};
constexpr std::uint64_t kStepsMax = 1'000'000'000'000;
constexpr NumberRange kPositiveFraction{.min = 0, .max = 1, .exclusive_min = true};
constexpr NumberRange kDecay{.min = 0, .max = 1, .exclusive_max = true};
// At most one year, so that sums of timeouts cannot overflow.
constexpr NumberRange kTimeoutRange{.min = 0, .max = 31'536'000, .exclusive_min = true};

constexpr OptionScope kProcess = OptionScope::process;
constexpr OptionScope kJob = OptionScope::job;
constexpr OptionScope kCheckpoint = OptionScope::checkpoint;

struct Options {
  std::vector<Option> all;

  void add(OptionScope scope, std::string key, OptionValue value, std::string_view help,
           std::vector<Condition> conditions = {}, std::string_view default_text = {}) {
    all.push_back({scope, std::move(key), std::move(value), help, std::move(conditions), default_text});
  }
};

Condition when(std::string_view key, std::string values) { return {{key}, std::move(values)}; }

Condition when_algorithm(const std::function<bool(const Algorithm&)>& qualifies) {
  std::vector<std::string_view> names;
  for (const Algorithm& algorithm : algorithms())
    if (qualifies(algorithm)) names.push_back(algorithm.name);
  return when("algorithm", fmt::format("{}", fmt::join(names, ", ")));
}

Condition built_in_trainer(const RunConfig& run) {
  return {{}, "with the built-in trainer", [&run] { return !run.external_loop; }};
}

Condition in_real_runs(const RunConfig& run) {
  return {{}, "in real runs", [&run] { return !run.simulated; }, true};
}

Condition has_moments(const RunConfig& run) {
  return {{"trainer.optimizer.name", "trainer.optimizer.momentum"}, "if the optimizer has moments", [&run] {
            return run.external_loop || run.trainer.optimizer.name != "sgd" ||
                   run.trainer.optimizer.momentum > 0;
          }};
}

Condition with_dataset() { return when("trainer.task", "linear, logistic, mlp, pytorch"); }
Condition with_data_files() { return when("trainer.task", "linear, logistic, mlp"); }

// The device of a user's model is not known until it joins.
Condition on_gpu(const RunConfig& run) {
  return {
      {"trainer.device"}, "on a GPU", [&run] { return run.external_loop || run.trainer.device == "cuda"; }};
}

// A simulated task keeps its peers on its model's device, without a transport for them.
Condition trains_on_gpu(const RunConfig& run) {
  return {{"trainer.device"}, "on a GPU", [&run] {
            return run.external_loop || run.trainer.device == "cuda" ||
                   (run.simulated && run.trainer.task.kind == "pytorch");
          }};
}

bool has_test_file(const DataOptions& data) { return !data.test_file.empty() || !data.test_images.empty(); }

// Adds the value `auto`, which leaves the choice to the run's plan, as an absent key does.
OptionValue planned_or(const OptionValue& given, const bool& is_open) {
  return {"auto, or " + given.type,
          [given](const YamlValue& value, const Paths& paths) {
            if (!value.is_scalar() || value.text() != "auto") given.set(value, paths);
          },
          [given, &is_open] { return is_open ? std::string("auto") : given.text(); }};
}

OptionValue betas_value(OptimizerOptions& optimizer) {
  return {"two numbers in [0, 0.99999]",
          [&optimizer](const YamlValue& value, const Paths&) {
            if (!value.is_list() || value.items().size() != 2)
              return value.fail("expected two numbers, as in [0.9, 0.95]");
            optimizer.beta1 = value.items()[0].number(kDecay);
            optimizer.beta2 = value.items()[1].number(kDecay);
          },
          [&optimizer] { return fmt::format("[{}, {}]", optimizer.beta1, optimizer.beta2); }};
}

// Reads a list of [round, count], as the table of a plan prints it.
std::vector<ReplayedFragments> read_fragment_history(const YamlValue& list) {
  constexpr Round kBlock = FragmentSchedule::kRoundsPerDoubling;
  std::vector<ReplayedFragments> history;
  for (const YamlValue& item : list.items()) {
    if (!item.is_list() || item.items().size() != 2) {
      item.fail("expected a pair of a gossip step and a number of fragments, as in [[0, 2], [64, 8]]");
      return {};
    }
    const std::vector<YamlValue> pair = item.items();
    const Round round = pair[0].count({.min = 0, .max = kStepsMax});
    const std::uint64_t count = pair[1].count({.min = 1, .max = FragmentSchedule::kMaxGradualCount});
    const bool is_in_order = history.empty() ? round == 0 : round > history.back().round;
    if (!is_in_order || round % kBlock != 0)
      pair[0].fail(fmt::format("the steps must be increasing multiples of {}, beginning with 0", kBlock));
    if (!std::has_single_bit(count)) pair[1].fail("the number of fragments must be a power of two");
    history.push_back({round, static_cast<std::uint32_t>(count)});
  }
  if (history.empty()) list.fail("is empty; expected a number, or a list such as [[0, 2], [64, 8]]");
  return history;
}

// Adds the list that replays the fragments of an earlier run. The loader rejects it in a run without a plan.
OptionValue or_fragment_history(const OptionValue& given, ExchangeOptions& run) {
  return {given.type + ", or a list",
          [given, &run](const YamlValue& value, const Paths& paths) {
            if (value.is_list())
              run.replayed_fragments = read_fragment_history(value);
            else
              given.set(value, paths);
          },
          [given, &run] { return run.replays_fragments() ? to_yaml(run.replayed_fragments) : given.text(); }};
}

// Reads a pair of a step and the counts of all ranks, as the table of a plan prints it.
ReplayedShares read_replayed_shares(const YamlValue& item, const std::vector<ReplayedShares>& earlier) {
  if (!item.is_list() || item.items().size() != 2 || !item.items()[1].is_list()) {
    item.fail("expected a step and each peer's micro-batches, as in [[0, [4, 4]], [16, [6, 2]]]");
    return {};
  }
  const std::vector<YamlValue> pair = item.items();
  ReplayedShares entry{.step = pair[0].count({.min = 0, .max = kStepsMax})};
  if (earlier.empty() ? entry.step > 0 : entry.step <= earlier.back().step)
    pair[0].fail("the steps must increase, beginning with 0");
  for (const YamlValue& each : pair[1].items())
    entry.counts.push_back(static_cast<std::uint32_t>(each.count({.min = 0, .max = 1'000'000'000})));
  if (std::ranges::all_of(entry.counts, [](std::uint32_t each) { return each == 0; }))
    pair[1].fail("at least one peer must have a micro-batch");
  return entry;
}

BalanceOptions read_balance(const YamlValue& value) {
  constexpr std::string_view kModes[] = {"off", "auto"};
  if (value.type() == YamlType::boolean && !value.boolean()) return {};  // YAML 1.1 reads `off` as false
  if (!value.is_list()) return {.automatic = value.choice(kModes) == 1};
  BalanceOptions balance;
  const std::vector<YamlValue> items = value.items();
  if (items.empty())
    value.fail("is empty; expected off, auto, or one proportion per peer, such as [4, 2, 1]");
  for (const YamlValue& item : items) {
    if (items.front().is_list())
      balance.replayed.push_back(read_replayed_shares(item, balance.replayed));
    else
      balance.proportions.push_back(item.number(kShareRange));
  }
  return balance;
}

// `off` is written only where it overrides the shares of the topology.
OptionValue balance_value(ExchangeOptions& run) {
  return {"off, auto, or a list",
          [&run](const YamlValue& value, const Paths&) { run.balance = read_balance(value); },
          [&run] {
            return run.balance.enabled() || !shares_of(run.topology).empty() ? to_yaml(run.balance) : "";
          }};
}

OptionValue backend_value(std::string& field) {
  std::vector<std::pair<std::string_view, std::string>> choices{{"auto", "auto"}};
  for (const TransportBackend& backend : transport_backends())
    choices.emplace_back(backend.name, backend.name);
  return choice(field, std::move(choices));
}

void add_run(RunConfig& run, Options& options) {
  Seeds& seeds = run.seeds;
  // Handled by add_bases() before any other key is read.
  options.add(kProcess, "base", {"path", {}, {}},
              "config file to inherit from. Selecting a graph or codec replaces that whole section of the "
              "base, except for the number of peers",
              {}, "none");
  // The rendezvous compares the name on its own, as a part of the job's identity.
  options.add(
      kProcess, "name", text(run.name, "text without /"),
      "prefix of the output directory name, and the name of a `custom` algorithm in the results; must "
      "be equal on all peers",
      {}, "the config file's name");
  options.add(
      kCheckpoint, "algorithm", algorithm(run.algorithm),
      "training algorithm; also selects its preset. `auto` is "
      "[the default](../concepts/how-the-default-works.md), which is tuned one-bit gossip on most graphs. "
      "`custom` [leaves the mixing to a PyTorch script](../guides/extending.md#write-a-mixing-rule)",
      {}, "auto");
  options.add(kJob, "preset", choice<bool>(run.tuned, {{"paper", false}, {"tuned", true}}),
              "`paper` is the algorithm as published; `tuned` selects "
              "[settings](../concepts/algorithms.md#tuned-presets) "
              "that come close to DDP's quality with little traffic",
              {when_algorithm([](const Algorithm& each) { return each.tuned.has_value(); })},
              "`tuned` with `algorithm: auto`, otherwise `paper`");
  options.add(
      kCheckpoint, "exact_steps",
      planned_or(count(run.synchronization.exact_steps, {.min = 0, .max = kStepsMax}), run.open.exact_steps),
      "number of initial steps that [average "
      "gradients](../concepts/how-the-default-works.md#the-all-reduce-warm-up), as DDP "
      "does. With `algorithm: auto` or `preset: tuned`, there are 25, or as few as possible on a "
      "[slow link](../concepts/how-the-default-works.md#slow-links). An algorithm as published has none",
      {{{"algorithm"}, "if the algorithm mixes models", [&run] {
          const Algorithm* algorithm = find_algorithm(run.algorithm);
          return !algorithm || algorithm->exchanges == Exchanges::model;
        }}});
  options.add(
      kJob, "exact_dtype", choice(run.exact_dtype, {"fp32", "bf16"}),
      "the type in which the exact start sends gradients; those in bf16 always travel as they are",
      {{{"exact_steps", "algorithm", "preset"},
        "with an exact start",
        [&run] { return run.synchronization.exact_steps > 0 || run.topology.peers == 1; }}},
      "`fp32`, or `bf16` if the [plan](../concepts/how-the-default-works.md#slow-links) finds the link slow");
  options.add(
      kJob, "lr_scale", number_or_auto(run.trainer.optimizer.lr_scale, kPositive),
      "[learning-rate multiplier](../concepts/how-the-default-works.md#the-learning-rate-multiplier) that "
      "compensates for "
      "the small per-peer batch; `auto` measures it for each tensor",
      {{{"trainer.optimizer.name"},
        "with an adaptive optimizer",
        [&run] { return run.external_loop || run.trainer.optimizer.name == "adamw"; }}},
      "`auto` with `algorithm: auto` or `preset: tuned`, otherwise 1");
  options.add(
      kJob, "balance", balance_value(run),
      "[divide the micro-batches](../guides/unequal-machines.md) of each step by the peers' measured speeds "
      "(`auto`), or by a list with one proportion per peer. A list of steps and counts replays an "
      "earlier run",
      {}, "the `share`s of the topology's peers, or `off`");
  options.add(kJob, "seed",
              {"integer", [&seeds](const YamlValue& value, const Paths&) { seeds = Seeds(value.count()); },
               [&seeds] { return fmt::format("{}", seeds.exchange); }},
              "default for all `seeds`; does not affect `topology.seed`");
  options.add(kCheckpoint, "overlap", planned_or(choice(run.overlap), run.open.overlap),
              "overlap of communication and computation. `delayed` applies each result one exchange late; "
              "`layerwise` sends each bucket during the backward pass, as soon as its gradients are ready; "
              "`backward` [does that](../concepts/algorithms.md#overlap-with-the-backward-pass) for any "
              "backward pass, and is "
              "the default of a script's plain `all-reduce`; `none` makes each step wait for its exchange. "
              "With `algorithm: auto` or tuned `d-psgd`, the plan "
              "[chooses](../concepts/how-the-default-works.md#blocking-or-delayed-hops) `none` or `delayed`. "
              "Other runs take `none`",
              {}, "auto");
  options.add(kCheckpoint, "bucket_mib",
              number_or_auto(run.bucket_mib, {.min = 0, .max = 65536, .exclusive_min = true}),
              "minimum bucket size in MiB. Tensors are not split, there are at most 32 buckets, and all "
              "buffers have the size of the largest. Small buckets are sent earlier, large ones have less "
              "overhead; `auto` [tunes the size](../concepts/algorithms.md#overlap-with-the-backward-pass) "
              "in the first rounds",
              {when("overlap", "layerwise")});
  options.add(
      kCheckpoint, "buffer_mib",
      number_or_auto(run.buffer_mib, {.min = 0, .max = 65536, .exclusive_min = true}),
      "size in MiB of the receive buffers that all neighbours share; `auto` is a quarter of the fp32 model, "
      "between 16 and 256, and up to four times that on links with high latency "
      "([details](../guides/large-models.md#memory))");
  options.add(kJob, "check_memory", flag(run.check_memory),
              "fail at start-up if the exchange [would not fit](../guides/large-models.md#memory) into "
              "the memory of the host or the GPU");
  options.add(kProcess, "strict_checks", flag(run.strict_checks),
              "refuse a PyTorch script whose behaviour suggests a mistake; `false` turns "
              "[these errors](../reference/checkpoints.md#checks) into warnings",
              {{{}, "with a script", [&run] { return run.external_loop; }}});
  options.add(kCheckpoint, "priority_scheduling", flag(run.priority_scheduling),
              "send queued buckets of the first layers first, and [start the next forward "
              "pass](../concepts/algorithms.md#overlap-with-the-backward-pass) as soon as they are exchanged",
              {when("overlap", "layerwise")});
  options.add(
      kJob, "max_weight_growth", count(run.max_weight_growth, {.min = 0, .max = 1'000'000'000}),
      "an update is [rejected](../guides/unreliable-machines.md#bad-updates) if it makes a weight this many "
      "times larger "
      "than the "
      "scale of its tensor. The limits for buffers and optimizer state follow from it; 0 rejects only "
      "NaN and infinite weights");
  const auto add_seed = [&](std::string key, std::uint64_t& field, std::string_view help,
                            std::vector<Condition> conditions = {}) {
    options.add(kJob, std::move(key), seed(field, seeds.exchange), help, std::move(conditions), "`seed`");
  };
  const TrainerOptions& trainer = run.trainer;
  add_seed("seeds.split", seeds.split, "train/test split",
           {with_dataset(),
            {{"trainer.data.test_file", "trainer.data.test_images", "trainer.data.validation_fraction"},
             "if samples are held out",
             [&trainer] {
               const bool has_test_set = has_test_file(trainer.data) || trainer.task.kind == "pytorch";
               return !has_test_set || trainer.data.validation_fraction > 0;
             }}});
  add_seed("seeds.partition", seeds.partition, "assignment of samples to peers", {with_dataset()});
  add_seed("seeds.model", seeds.model, "model initialization", {when("trainer.task", "mlp, pytorch")});
  add_seed("seeds.batches", seeds.batches, "sample order, or the quadratic problem and its noise",
           {built_in_trainer(run)});
  add_seed("seeds.exchange", seeds.exchange, "stochastic rounding and partner selection");
  add_seed("seeds.network", seeds.network, "delays and faults",
           {{{}, "in simulations", [&run] { return run.simulated; }, true}});
}

// These entries only document the keys and declare their scopes. read_topology() parses them, and
// yaml_entries() formats them.
void add_topology(Options& options) {
  const auto add_key = [&](OptionScope scope, std::string key, std::string_view type,
                           std::string_view default_text, std::string_view help) {
    options.add(scope, std::move(key), {std::string(type), {}, {}}, help, {}, default_text);
  };
  add_key(kCheckpoint, "topology.file", "path", "",
          "topology file; a graph next to it replaces the file's graph and keeps its peers");
  add_key(kCheckpoint, "topology.family", "a family of [topologies](../reference/topologies.md)",
          "`matchings` with `algorithm: auto`, otherwise from the preset",
          "graph or schedule family; its options go in this section");
  add_key(kJob, "topology.peers", "integer, or a list of peers", "the number that was launched, or else 4",
          "number of peers; `--peers` overrides it");
  add_key(kCheckpoint, "topology.name", "text", "the family name", "display name");
  add_key(kCheckpoint, "topology.edges", "list", "", "explicit edge list");
  add_key(kCheckpoint, "topology.graph", "mapping", "", "nested mapping that contains `family` or `edges`");
  add_key(kCheckpoint, "topology.schedule", "list of graphs", "", "graphs to cycle through, one per round");
  add_key(kCheckpoint, "topology.weights", "rule name", "standard",
          "rule that derives the mixing matrix W from the graph");
  add_key(kCheckpoint, "topology.allow_disconnected", "true, false", "false",
          "run even if the models of some peers never reach each other");
  add_key(kCheckpoint, "topology.seed", "integer", "1",
          "seed for random families; independent of `seed`, so that the graph can stay fixed across runs");
  add_key(kCheckpoint, "topology.directed", "true, false", "false",
          "`edges`, ring, circulant: make the edges one-way");
  add_key(kCheckpoint, "topology.matcha", "number", "",
          "MATCHA: fraction of the edges that is active in each round, in (0, 1]");
  constexpr std::string_view kTypes[] = {"true, false", "integer", "number", "list of integers"};
  std::set<std::string_view> known{"directed"};
  for (const Family& family : families())
    for (const FamilyOption& option : family.options)
      if (known.insert(option.key).second)
        add_key(kCheckpoint, fmt::format("topology.{}", option.key),
                kTypes[static_cast<std::size_t>(option.kind)], "", option.help);
}

// Adds one key for each name that algorithms declare.
void add_algorithm_options(RunConfig& run, Options& options) {
  std::set<std::string_view> known;
  for (const Algorithm& algorithm : algorithms())
    for (const AlgorithmOption& option : algorithm.options) {
      if (!known.insert(option.name).second) continue;
      std::vector<Condition> conditions{
          when_algorithm([&](const Algorithm& each) { return each.find_option(option.name) != nullptr; })};
      for (const Algorithm& each : algorithms())
        if (const AlgorithmOption* own = each.find_option(option.name); own && own->applies)
          conditions.push_back({{"algorithm", "compression.codec", "topology.family", "topology.file"},
                                fmt::format("to {} with {}", each.name, own->applies_to),
                                [&run, &each, own] {
                                  if (run.algorithm != each.name) return true;
                                  const auto topology = make_topology(run.topology);
                                  return !topology || own->applies(common_setup(run, **topology));
                                }});
      OptionValue value = algorithm_option(run, option);
      if (option.name == "hops") value = planned_or(value, run.open.hops);
      options.add(kCheckpoint, fmt::format("mixing.{}", option.name), std::move(value), "",
                  std::move(conditions));
    }
}

void add_exchange(RunConfig& run, Options& options) {
  SynchronizationOptions& synchronization = run.synchronization;
  CompressionOptions& codec = run.compression;
  MixingOptions& mixing = run.mixing;
  constexpr CodecId kValues[] = {CodecId::none, CodecId::fp16, CodecId::bf16,   CodecId::fp8,
                                 CodecId::int8, CodecId::int4, CodecId::natural};
  std::vector<std::pair<std::string_view, CodecId>> values;
  for (const CodecId each : kValues) values.emplace_back(name(each), each);
  options.add(kCheckpoint, "synchronization.mode", choice(synchronization.mode),
              "`sync` waits for the current round's neighbours (there is no global barrier) and is bitwise "
              "reproducible; `stale` allows bounded staleness; `async` only waits when an exchange exceeds "
              "`max_skips`",
              {}, "`sync`, or `async` for an asynchronous algorithm");
  options.add(kCheckpoint, "synchronization.stale", count(synchronization.stale, kUpToMillion),
              "number of rounds by which a neighbour may lag. Larger values reduce the mixing step of "
              "`d-psgd` ([details](../concepts/algorithms.md#implementation-notes))",
              {when("synchronization.mode", "stale")});
  options.add(
      kCheckpoint, "synchronization.max_skips", count(synchronization.max_skips, kUpToMillion),
      "number of consecutive exchanges that a peer may skip while the previous one is in flight. This bounds "
      "staleness and keeps peers mixing on slow networks; the default hides most round trips",
      {when("synchronization.mode", "async")});
  options.add(kCheckpoint, "synchronization.backup_workers",
              count(synchronization.backup_workers, {.min = 0, .max = 1'000'000}),
              "number of neighbours that a round does not wait for; it always waits for at least one. Late "
              "payloads are dropped, so transient stragglers do not delay other peers "
              "([details](../concepts/algorithms.md#backup-workers))");
  options.add(
      kCheckpoint, "synchronization.max_lag", count(synchronization.max_lag, {.min = 1, .max = 62}),
      "rounds by which a neighbour may lag before peers wait for it; each costs a model-sized buffer per "
      "neighbour",
      {{{"synchronization.backup_workers"}, "with `synchronization.backup_workers`", [&synchronization] {
          return synchronization.backup_workers > 0;
        }}});
  options.add(kCheckpoint, "synchronization.local_steps", count(synchronization.local_steps, kUpToMillion),
              "optimizer steps per gossip round; larger values reduce traffic, and let the models drift "
              "further apart",
              {}, "1, or 12 for `diloco`");
  options.add(
      kCheckpoint, "synchronization.fragments",
      or_fragment_history(planned_or(count(synchronization.fragments, kUpToMillion), run.open.fragments),
                          run),
      "split the model into this many [parts](../concepts/how-the-default-works.md#fragments), which take "
      "turns. The default or a "
      "tuned preset exchanges one of 2, 4, 8 or 16 per step, and DiLoCo one every `local_steps` / "
      "`fragments` steps. `auto` exchanges the whole model unless the link is slow. A list "
      "[replays](../concepts/how-the-default-works.md#reproducibility) the choices of an earlier run",
      {when_algorithm([](const Algorithm& each) { return each.own_outer_optimizer || each.tuned; }),
       {{"preset"}, "with DiLoCo, one-bit gossip or `preset: tuned`", [&run] {
          return run.tuned || run.algorithm == kDefaultAlgorithm ||
                 find_algorithm(run.algorithm)->own_outer_optimizer;
        }}});
  options.add(kCheckpoint, "synchronization.mixing_steps", count(synchronization.mixing_steps, kUpToMillion),
              "number of consecutive steps with an exchange after `local_steps` - 1 steps without one (I2 "
              "and I1 in PD-SGD and LD-SGD)");
  options.add(kCheckpoint, "synchronization.local_sgd_start_step",
              count(synchronization.local_sgd_start_step, {.min = 0, .max = kStepsMax}),
              "exchange after every step up to this one, then apply `local_steps`. Post-local SGD switches "
              "at the first learning-rate decay");
  options.add(kCheckpoint, "synchronization.average_every",
              count(synchronization.average_every, {.min = 0, .max = 1'000'000}),
              "replace every Nth round with an exact, uncompressed global average (Gossip-PGA); 0 disables "
              "it ([details](../concepts/algorithms.md#local-steps-and-exact-averages))");

  options.add(kCheckpoint, "compression.codec", choice(codec.codec),
              "how the exchanged values are [compressed](../concepts/algorithms.md#compression)", {},
              "`sign` with `algorithm: auto`, otherwise from the preset");
  options.add(kCheckpoint, "compression.scope", choice(codec.scope),
              "whether each tensor is compressed separately, or the whole model as one vector",
              {when("compression.codec",
                    "fp16, fp8, int8, int4, qsgd, sign, terngrad, natural, top-k, threshold, random-k")});
  options.add(kCheckpoint, "compression.ratio", number(codec.ratio, kPositiveFraction),
              "fraction of the elements to send", {when("compression.codec", "top-k, random-k")});
  options.add(kCheckpoint, "compression.warmup", count(run.ratio_warmup, {.min = 0, .max = 1'000'000}),
              "number of warm-up rounds, during which the ratio decays through 1/4, 1/16, 1/64 and 1/256 "
              "(Deep Gradient Compression uses four epochs). Receive buffers are sized for 1/4",
              {when("compression.codec", "top-k, random-k"),
               {{"compression.ratio"}, "with a ratio below 1/4", [&codec] { return codec.ratio < 0.25; }}});
  options.add(kCheckpoint, "compression.threshold",
              number(codec.threshold, {.min = 0x1p-80, .max = 0x1p120}, "2^-80 to 2^120"),
              "smallest magnitude to send", {when("compression.codec", "threshold")});
  options.add(kCheckpoint, "compression.values", choice(codec.values, std::move(values)),
              "encoding of the selected values; `none` is float32",
              {when("compression.codec", "top-k, threshold, random-k")});
  options.add(kCheckpoint, "compression.rank", count(codec.rank, {.min = 1, .max = 4}),
              "rank of the approximation; the payload size is proportional to it",
              {when("compression.codec", "low-rank")});
  options.add(kCheckpoint, "compression.bits", bits(codec.levels), "bits per element, including the sign",
              {when("compression.codec", "qsgd")});
  options.add(kCheckpoint, "compression.norm", choice(codec.norm),
              "normalize by the largest magnitude or, as in the QSGD paper, by the 2-norm",
              {when("compression.codec", "qsgd")});
  options.add(kCheckpoint, "compression.scales",
              choice<bool>(codec.one_scale, {{"per-block", false}, {"single", true}}),
              "one scale per 256 elements or, as in the papers, one per scope; `single` needs an extra pass "
              "over the model",
              {when("compression.codec", "qsgd, sign")});
  options.add(kCheckpoint, "compression.unbiased", flag(codec.unbiased),
              "scale the output to be unbiased; CHOCO-SGD needs a contractive codec instead",
              {when("compression.codec", "random-k, qsgd, terngrad"),
               {{"algorithm"}, "if the algorithm permits biased codecs", [&run] {
                  const Algorithm* algorithm = find_algorithm(run.algorithm);
                  return !algorithm || !algorithm->unbiased_codec;
                }}});

  options.add(kCheckpoint, "mixing.order", choice(mixing.order),
              "whether the optimizer step (adapt) comes before or after mixing (combine)");
  options.add(kJob, "mixing.optimizer_state_every",
              count(mixing.optimizer_state_every, {.min = 0, .max = 1'000'000}),
              "average the optimizer's moments over all peers every N steps; 0 keeps them local "
              "([details](../concepts/how-the-default-works.md#peers-with-different-data))",
              {has_moments(run)});
  add_algorithm_options(run, options);
  options.add(kCheckpoint, "mixing.blocking_hops", count(mixing.blocking_hops, {.min = 0, .max = 7}),
              "how many of `mixing.hops` a step waits for; the others overlap with the next step. Tuned "
              "`d-psgd` waits for one if it has more than eight peers",
              {when_algorithm([](const Algorithm& each) { return each.find_option("hops") != nullptr; }),
               when("overlap", "delayed")});
  options.add(kJob, "mixing.lookahead", flag(mixing.lookahead),
              "send the model that the optimizer's momentum "
              "[predicts](../concepts/how-the-default-works.md#lookahead) "
              "for the next step",
              {when_algorithm([](const Algorithm& each) { return each.looks_ahead; }),
               when("overlap", "delayed"),
               {{"mixing.blocking_hops", "mixing.order", "synchronization.local_steps",
                 "synchronization.average_every", "outer.lr", "outer.momentum", "outer.pull"},
                "if every step starts a wholly delayed round of plain gossip",
                [&run] { return supports_lookahead(run); }},
               has_moments(run)},
              "true with `algorithm: auto` or `preset: tuned`, otherwise false");

  options.add(kCheckpoint, "outer.lr", number(run.outer.lr, {.min = 0, .max = 10, .exclusive_min = true}),
              "learning rate of the outer optimizer, applied to the model's change since the previous round. "
              "DiLoCo and NoLoCo use 0.7, SlowMo 1");
  options.add(kCheckpoint, "outer.momentum", number(run.outer.momentum, kDecay),
              "momentum of the outer optimizer. DiLoCo uses 0.9, NoLoCo and SlowMo 0.5");
  options.add(kCheckpoint, "outer.nesterov", flag(run.outer.nesterov),
              "use Nesterov momentum, as in DiLoCo and GASLoC; requires `outer.momentum`");
  options.add(kCheckpoint, "outer.warmup", count(run.outer.warmup, {.min = 0, .max = 1'000'000}),
              "exchanges of the whole model over which the momentum rises linearly",
              {{{"outer.momentum"}, "with `outer.momentum`", [&run] { return run.outer.momentum > 0; }}});
  options.add(kCheckpoint, "outer.pull", number(run.outer.pull, kPositiveFraction),
              "step size towards the neighbours' average; NoLoCo sets it to `outer.lr`");
  options.add(kProcess, "outer.offload", flag(run.outer.offload),
              "keep the outer optimizer's state in pinned host memory",
              {trains_on_gpu(run),
               {{"algorithm", "outer.lr", "outer.momentum", "outer.pull"}, "with an outer optimizer", [&run] {
                  const Algorithm* algorithm = find_algorithm(run.algorithm);
                  return run.outer.active() || (algorithm && algorithm->own_outer_optimizer);
                }}});
}

void add_trainer(RunConfig& run, Options& options) {
  TrainerOptions& trainer = run.trainer;
  TaskOptions& task = trainer.task;
  DataOptions& data = trainer.data;
  PartitionOptions& partition = trainer.partition;
  OptimizerOptions& optimizer = trainer.optimizer;
  ScheduleOptions& schedule = trainer.schedule;
  const std::vector<Condition> built_in{built_in_trainer(run)};
  const std::vector<Condition> with_data{with_dataset()};
  const std::vector<Condition> with_files{with_data_files()};
  const std::vector<Condition> quadratic{when("trainer.task", "quadratic")};
  const std::vector<Condition> idx{when("trainer.data.format", "idx")};
  const std::vector<Condition> csv{when("trainer.data.format", "csv")};
  const std::vector<Condition> table{when("trainer.data.format", "csv, libsvm")};
  const std::vector<Condition> sgd{when("trainer.optimizer.name", "sgd")};
  const std::vector<Condition> step{when("trainer.schedule.kind", "step")};
  options.add(kJob, "trainer.task", choice(task.kind, {"quadratic", "linear", "logistic", "mlp", "pytorch"}),
              "model and loss; passing a `gossamer.Task` selects `pytorch`", built_in);
  options.add(kJob, "trainer.hidden", list(task.hidden, "list of widths"), "hidden layer sizes",
              {when("trainer.task", "mlp")});
  options.add(kJob, "trainer.dimension", count(task.dimension, {.min = 1, .max = 1'000'000'000}),
              "number of parameters", quadratic);
  options.add(kJob, "trainer.tensors", count(task.tensors, {.min = 1, .max = 10'000}),
              "number of tensors that the parameters are split into", quadratic);
  options.add(kJob, "trainer.condition", number(task.condition, {.min = 1}), "condition number", quadratic);
  options.add(kJob, "trainer.heterogeneity", number(task.heterogeneity, kNonNegative),
              "spread of the peers' local optima", quadratic);
  options.add(kJob, "trainer.noise", number(task.noise, kNonNegative),
              "standard deviation of the per-sample gradient noise", quadratic);
  options.add(kJob, "trainer.batch_size", count(trainer.batch_size, {.min = 1, .max = 1'000'000'000}),
              "batch size per peer", built_in);
  options.add(kJob, "trainer.gradient_accumulation_steps",
              count(trainer.gradient_accumulation_steps, {.min = 1, .max = BalanceOptions::kMaxNominalCount}),
              "number of batches per peer whose gradients a step averages", built_in);
  options.add(kJob, "trainer.steps", count(trainer.steps),
              "number of steps per peer; 0 uses `trainer.epochs`", built_in);
  options.add(kJob, "trainer.time", duration(trainer.time, {.min = 0, .max = 1e9}),
              "async: train for this duration, so that fast peers take more steps than slow ones; "
              "`trainer.steps`, if set, remains an upper limit",
              built_in);
  options.add(kJob, "trainer.epochs", number(trainer.epochs, kPositive),
              "number of passes over the training set by all peers combined",
              {when("trainer.steps", "0"), {{"trainer.time"}, "without `trainer.time`", [&trainer] {
                                              return trainer.time == Duration::zero();
                                            }}});
  options.add(kJob, "trainer.adapt_every", count(trainer.adapt_every, {.min = 0, .max = kStepsMax}),
              "AdaComm: every N steps, set `synchronization.local_steps` to its initial value times "
              "sqrt(loss / initial loss), using the mean loss of all peers in that interval; 0 disables it",
              built_in);
  options.add(kProcess, "trainer.device", choice(trainer.device, {"cpu", "cuda"}),
              "training device; with `cuda`, each peer selects a GPU by its local rank (see [the "
              "built-in trainer](../reference/configuration.md#the-built-in-trainer))",
              {with_data_files(), in_real_runs(run)});
  options.add(kJob, "trainer.start_from", directory(trainer.start_from),
              "checkpoint directory of another run; a run that has no checkpoint of its own begins at step 0 "
              "with the weights of its "
              "latest one (see [checkpoints](../reference/checkpoints.md#start-from-another-runs-weights))",
              {built_in_trainer(run),
               {{},
                "in real runs, or with a PyTorch task",
                [&run] { return !run.simulated || run.trainer.task.kind == "pytorch"; },
                true}});
  options.add(kJob, "trainer.min_step_time", duration(trainer.min_step_time, {.min = 0, .max = 3600}),
              "minimum duration of a step, enforced by sleeping; emulates the compute time of a larger model",
              built_in);

  options.add(kJob, "trainer.data.format", choice(data.format, {"idx", "csv", "libsvm"}),
              "file format; files may be gzipped", with_files, "required");
  options.add(kProcess, "trainer.data.images", path(data.images), "training images", idx, "required");
  options.add(kProcess, "trainer.data.labels", path(data.labels), "training labels", idx, "required");
  options.add(kProcess, "trainer.data.test_images", path(data.test_images), "test images", idx);
  options.add(kProcess, "trainer.data.test_labels", path(data.test_labels), "test labels", idx);
  options.add(kProcess, "trainer.data.file", path(data.file), "training samples and labels", table,
              "required");
  options.add(kProcess, "trainer.data.test_file", path(data.test_file), "test samples and labels", table);
  options.add(kJob, "trainer.data.test_fraction",
              number(data.test_fraction, {.min = 0, .max = 1, .exclusive_min = true, .exclusive_max = true}),
              "fraction held out for testing; stratified by class and shuffled with "
              "`seeds.split`",
              {with_data_files(),
               {{"trainer.data.test_file", "trainer.data.test_images"}, "without a test file", [&data] {
                  return !has_test_file(data);
                }}});
  options.add(kJob, "trainer.data.validation_fraction",
              number(data.validation_fraction, {.min = 0, .max = 1, .exclusive_max = true}),
              "fraction of the training set to hold out and evaluate on instead of the test set, for "
              "hyperparameter tuning",
              with_data);
  options.add(kJob, "trainer.data.scale", number(data.scale),
              "multiplier for all features; 0 divides by the largest absolute value (idx, csv) or disables "
              "scaling (libsvm)",
              with_files);
  options.add(kJob, "trainer.data.regression", flag(data.regression), "treat labels as regression targets",
              with_files);
  options.add(kJob, "trainer.data.label_column", choice(data.label_column, {"first", "last"}),
              "position of the label column", csv);
  options.add(kJob, "trainer.data.header", flag(data.header), "the first line is a header", csv);
  options.add(kJob, "trainer.data.separator", text(data.separator, "one character, or tab"),
              "column separator", csv, ",");
  options.add(kJob, "trainer.data.features", count(data.features, {.min = 0, .max = 0xffffffff}),
              "number of features; 0 infers it from the largest index",
              {when("trainer.data.format", "libsvm")});

  options.add(kJob, "trainer.partition.scheme",
              choice(partition.scheme, {"iid", "by-label", "dirichlet", "equal-dirichlet"}),
              "how samples are divided among peers", with_data);
  options.add(kJob, "trainer.partition.alpha", number(partition.alpha, kPositive),
              "concentration parameter; smaller values give more label skew",
              {when("trainer.partition.scheme", "dirichlet, equal-dirichlet")});
  options.add(kJob, "trainer.partition.shards", count(partition.shards, kAtLeastOne),
              "number of label-sorted shards per peer", {when("trainer.partition.scheme", "by-label")});

  options.add(kJob, "trainer.optimizer.name", choice(optimizer.name, {"sgd", "adamw"}), "local optimizer",
              built_in);
  options.add(kJob, "trainer.optimizer.learning_rate", number(optimizer.learning_rate, kPositive),
              "peak learning rate of the schedule", built_in);
  options.add(kJob, "trainer.optimizer.weight_decay", number(optimizer.weight_decay, kNonNegative),
              "sgd: added to the gradient; adamw: decoupled", built_in);
  options.add(
      kJob, "trainer.optimizer.decay_vectors", flag(optimizer.decay_vectors),
      "`false` exempts tensors with fewer than two dimensions, such as biases and the weights of "
      "normalization layers",
      {built_in_trainer(run), {{"trainer.optimizer.weight_decay"}, "with `weight_decay`", [&optimizer] {
                                 return optimizer.weight_decay > 0;
                               }}});
  const std::vector<Condition> adamw{when("trainer.optimizer.name", "adamw")};
  options.add(kJob, "trainer.optimizer.betas", betas_value(optimizer),
              "decay rates of the averages of the gradient and of its square", adamw);
  options.add(kJob, "trainer.optimizer.epsilon", number(optimizer.epsilon, kPositive),
              "added to the denominator, as `eps` is in PyTorch", adamw);
  options.add(kJob, "trainer.optimizer.clip", number(optimizer.clip, kNonNegative),
              "maximum norm of the averaged gradient, which gossip estimates; 0 disables clipping. Gradients "
              "that are sent with error feedback or a delay are each clipped to this divided by sqrt(peers)",
              built_in);
  options.add(kJob, "trainer.optimizer.momentum", number(optimizer.momentum, kDecay), "heavy-ball momentum",
              sgd);
  options.add(kJob, "trainer.optimizer.nesterov", flag(optimizer.nesterov),
              "use Nesterov momentum; requires `momentum`", sgd);

  options.add(kJob, "trainer.schedule.kind", choice(schedule.kind, {"constant", "step", "linear", "cosine"}),
              "learning-rate schedule; `linear` and `cosine` fall to zero at the end of the run", built_in);
  options.add(kJob, "trainer.schedule.milestones", list(schedule.milestones, "ascending epochs"),
              "epochs at which the learning rate is multiplied by `factor`", step, "required");
  options.add(kJob, "trainer.schedule.factor", number(schedule.factor, kPositiveFraction),
              "learning-rate multiplier at each milestone", step);
  options.add(kJob, "trainer.schedule.warmup_epochs", number(schedule.warmup_epochs, kNonNegative),
              "epochs during which the learning rate rises linearly; a line or cosine begins afterwards",
              built_in);
  options.add(kJob, "trainer.schedule.warmup_steps",
              count(schedule.warmup_steps, {.min = 0, .max = kStepsMax}),
              "the same in steps; set only one of the two", built_in);

  options.add(
      kJob, "trainer.straggler.peer",
      straggler_value(count(trainer.straggler.peer, {.min = 0, .max = 0xffffffff}), trainer.straggler),
      "rank of an artificial straggler", built_in, "required in `straggler`");
  options.add(kJob, "trainer.straggler.factor",
              straggler_value(number(trainer.straggler.factor, {.min = 1, .max = 1e6}), trainer.straggler),
              "slowdown of the straggler's steps", built_in, "required in `straggler`");
}

void add_process(RunConfig& run, Options& options) {
  const Condition real = in_real_runs(run);
  TransportOptions& transport = run.transport;
  TimeoutOptions& timeouts = run.timeouts;
  MembershipOptions& membership = run.membership;
  const Condition elastic = when("membership.mode", "elastic");
  options.add(
      kJob, "transport.backend", backend_value(transport.backend),
      "`auto` selects `ucx` or `libfabric` if all hosts have RDMA, and otherwise the built-in, encrypted "
      "`tcp` (see [transports](../reference/clusters.md#transports))",
      {real});
  options.add(kProcess, "transport.interface", text(transport.interface, "interface, subnet or address"),
              "network for model traffic, e.g. `eth0`, `10.1.0.0/16`, or a device name such as `mlx5_0:1`",
              {real}, "the fastest (see [clusters](../reference/clusters.md))");
  options.add(kJob, "transport.ucx_tls", text(transport.ucx_tls),
              "UCX transport list (UCX_TLS), e.g. `tcp,self`", {when("transport.backend", "ucx, auto")},
              "chosen by UCX");
  options.add(
      kJob, "transport.provider", text(transport.provider),
      "provider, e.g. `tcp`, `verbs;ofi_rxm`, `efa` or `cxi`; `gossamer doctor` lists the available ones",
      {when("transport.backend", "libfabric, auto")}, "chosen by libfabric");
  options.add(kProcess, "transport.gpu_memory", choice(transport.gpu_memory, {"auto", "direct", "staged"}),
              "`direct` transfers payloads straight from GPU memory; `staged` copies them through host "
              "memory; `auto` uses `direct` if supported (see [GPUs](../reference/clusters.md#gpus))",
              {real, on_gpu(run)});

  options.add(kProcess, "control.interface", text(run.control_interface, "interface, subnet or address"),
              "network for the [control plane](../../runtime/control/PROTOCOL.md)", {real},
              "the rendezvous network");
  options.add(
      kProcess, "control.port", count(run.control_port, {.min = 0, .max = 65535}),
      "TCP port for the control plane and the `tcp` backend; 0 selects a free port. The processes of a "
      "host share it (see [firewalls and NAT](../reference/clusters.md#firewalls-and-nat))",
      {real});
  options.add(kProcess, "control.advertise", text(run.control_advertise, "host or host:port"),
              "address at which the other peers reach this one, e.g. a forwarded port of a NAT gateway",
              {real}, "the listening address");

  options.add(kJob, "membership.mode", choice(membership.mode),
              "`fixed`: a peer failure ends the run (exit code 5). `elastic`: the other peers continue, and "
              "a restarted peer rejoins ([details](../concepts/algorithms.md#elastic-membership))");
  options.add(kJob, "membership.min_peers", count(membership.min_peers, {.min = 0, .max = 100'000}),
              "the run can start with this many peers, and pauses while it has fewer. With 0, it starts with "
              "all launched peers and never pauses",
              {elastic});
  // The peers compare its effect on topology.peers.
  options.add(
      kProcess, "membership.max_peers", count(membership.max_peers, {.min = 0, .max = 100'000}),
      "the run can grow to this many peers ([details](../guides/unreliable-machines.md#add-peers)); 0 "
      "means the "
      "number of launched peers",
      {elastic}, "0, or twice `--peers` with an invitation");
  // The next two concern one start, and must not keep out a peer that returns with its earlier command.
  options.add(kProcess, "membership.last_call", duration(membership.last_call, {.min = 0, .max = 86'400}),
              "how long to wait for the remaining peers once `min_peers` have joined",
              {elastic, {{"membership.min_peers"}, "with `membership.min_peers`", [&membership] {
                           return membership.min_peers > 0;
                         }}});
  options.add(kProcess, "membership.force_restart", flag(membership.force_restart),
              "start even if the newest checkpoint is damaged, or if missing former members could still "
              "be training or have newer state "
              "([details](../guides/unreliable-machines.md#restarts-with-missing-members))");
  options.add(kJob, "membership.restarts", count(membership.restarts, {.min = 0, .max = 1'000'000}),
              "maximum number of times that `gossamer run` restarts each peer", {real, elastic});
  options.add(kJob, "membership.restart_after", duration(membership.restart_after, {.min = 0, .max = 86'400}),
              "delay before a restart",
              {real, elastic, {{"membership.restarts"}, "with `membership.restarts`", [&membership] {
                                 return membership.restarts > 0;
                               }}});

  options.add(kJob, "timeouts.join", duration(timeouts.join, kTimeoutRange),
              "how long to wait for the next peer to join. Unless it is set, the rendezvous of a script with "
              "fixed membership or of invited machines waits 30 min");
  options.add(kJob, "timeouts.heartbeat_interval", duration(timeouts.heartbeat_interval, kTimeoutRange),
              "time between heartbeats");
  options.add(
      kJob, "timeouts.heartbeat", duration(timeouts.heartbeat, kTimeoutRange),
      "a peer is declared dead after this long without a heartbeat; at least 3 times `heartbeat_interval`",
      {}, "10 min, or 10 s if elastic");
  options.add(kJob, "timeouts.stall", duration(timeouts.stall, kTimeoutRange),
              "after this long, log which peer the others are waiting for");
  options.add(kJob, "timeouts.hang", duration(timeouts.hang, kTimeoutRange),
              "a peer whose training thread makes no progress for this long, while other peers are waiting "
              "or training, reports its stack and exits ([details](../guides/unreliable-machines.md#hangs)). "
              "Also limits how "
              "long all peers may wait for each other");
  options.add(kJob, "timeouts.rejoin", duration(timeouts.rejoin, kTimeoutRange),
              "how long a peer waits for a network partition to end, or for the run to have a quorum or "
              "`membership.min_peers` members again",
              {elastic});
  options.add(kJob, "timeouts.stop", duration(timeouts.stop, kTimeoutRange),
              "time allowed to checkpoint and exit after a stop request, before `gossamer run` kills the "
              "peer. Slurm (`KillWait`) and Kubernetes have their own limits, also 30 s by default");

  const Condition saves{
      {}, "in real runs and simulated scripts", [&run] { return !run.simulated || run.external_loop; }, true};
  options.add(kJob, "checkpoint.every", checkpoint_interval(run.checkpoint),
              "checkpoint interval; `auto` is 10 min, or longer if saving would take over 2 % of the time, "
              "except in a plain training loop. Unless it is `never`, "
              "a stop request also saves one (see "
              "[checkpoints](../reference/checkpoints.md))",
              {saves});
  options.add(kJob, "checkpoint.keep", count(run.checkpoint.keep, {.min = 1, .max = 1'000'000}),
              "number of recent checkpoints to keep",
              {saves, {{"checkpoint.every"}, "if checkpoints are saved", [&run] {
                         return run.external_loop || run.checkpoint.enabled();
                       }}});
  options.add(kProcess, "checkpoint.accept_changed_job", flag(run.checkpoint.accept_changed_job),
              "resume even if the dataset, the batch or what the script declares as its `job` "
              "[differs from the checkpoint's](../reference/checkpoints.md#another-job)",
              {saves});
  options.add(kJob, "report.interval_steps", count(run.report.interval_steps),
              "steps between metrics records; 0 selects 1% of the run, with shorter intervals at the start");
  options.add(kJob, "report.evaluate_every_epochs", number(run.report.evaluate_every_epochs, kNonNegative),
              "epochs between test-set evaluations of each local model; 0 disables them",
              {built_in_trainer(run)});
  options.add(kJob, "report.save_models", flag(run.report.save_models),
              "save each peer's local model in addition to the final one");
  options.add(kJob, "report.watch", text(run.report.watch, "off, port, or address:port"),
              "address of the live dashboard (see [monitoring](../reference/monitoring.md))", {real},
              "a free port on 127.0.0.1");
}

// Returns the keys of the section `topology` that have at least the given scope.
std::vector<YamlEntry> topology_entries(TopologySpec topology, OptionScope scope,
                                        const std::vector<Option>& all) {
  // Where a peer runs concerns only its process, because a replacement may run elsewhere.
  if (scope > OptionScope::process)
    for (PeerSpec& peer : topology.members) peer = {peer.name};
  auto written = yaml_entries(without_private_values(std::move(topology)));
  GOSSAMER_CHECK(written, "the config contains an invalid topology");
  std::vector<YamlEntry> entries;
  for (YamlEntry& entry : *written) {
    const Option& option = option_for("topology." + entry.key.substr(0, entry.key.find('.')), all);
    if (option.scope >= scope) entries.push_back({"topology." + entry.key, std::move(entry.value)});
  }
  return entries;
}

}  // namespace

std::vector<std::string_view> Condition::values() const {
  constexpr std::string_view kSeparator = ", ";
  std::vector<std::string_view> values;
  std::string_view rest = where;
  for (;;) {
    const std::size_t end = rest.find(kSeparator);
    values.push_back(rest.substr(0, end));
    if (end == std::string_view::npos) return values;
    rest.remove_prefix(end + kSeparator.size());
  }
}

std::vector<Option> options_of(RunConfig& run) {
  Options options;
  add_run(run, options);
  add_topology(options);
  add_exchange(run, options);
  add_trainer(run, options);
  add_process(run, options);
  return std::move(options.all);
}

const Option& option_for(std::string_view key, const std::vector<Option>& all) {
  const auto found = std::ranges::find(all, key, &Option::key);
  GOSSAMER_CHECK(found != all.end(), "the registry lacks a key");
  return *found;
}

const Condition* unmet_condition(const Option& option, const std::vector<Option>& all) {
  for (const Condition& condition : option.conditions) {
    if (condition.holds) {
      if (!condition.holds()) return &condition;
      continue;
    }
    const Option& owner = option_for(condition.keys.front(), all);
    if (const Condition* above = unmet_condition(owner, all)) return above;
    if (std::ranges::count(condition.values(), owner.value.text()) == 0) return &condition;
  }
  return nullptr;
}

std::vector<YamlEntry> entries_in_scope(RunConfig run, OptionScope scope) {
  const std::vector<Option> all = options_of(run);
  std::vector<YamlEntry> entries;
  for (const Option& option : all) {
    // This key stands for its whole section, which the loader has replaced with the file's contents.
    if (option.key == "topology.file")
      std::ranges::move(topology_entries(run.topology, scope, all), std::back_inserter(entries));
    if (option.scope < scope || !option.value.text) continue;
    std::string value = option.value.text();
    if (!value.empty() && unmet_condition(option, all) == nullptr)
      entries.push_back({option.key, std::move(value)});
  }
  return entries;
}

}  // namespace gossamer
