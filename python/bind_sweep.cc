// What sweeps (gossamer/_experiments/sweep) need from the runtime: configs, and the built-in trainer in the
// simulator.
#include <fmt/format.h>

#include <boost/math/distributions/students_t.hpp>

#include "base/text.h"
#include "base/text_file.h"
#include "base/yaml.h"
#include "python/binding.h"
#include "python/task_config.h"
#include "runtime/config/check_run.h"
#include "runtime/config/option_list.h"
#include "runtime/config/shorthands.h"
#include "simulator/lockstep/lockstep.h"
#include "trainer/tasks.h"

namespace gossamer {
namespace {

using Sets = std::vector<std::pair<std::string, std::string>>;
using Values = std::map<std::string, double>;

// The values of the run, and for each metric those of the peers' own models.
using Row = std::pair<Values, std::map<std::string, std::vector<double>>>;

nb::object scalar_to_python(std::string text, YamlType type) {
  switch (type) {
    case YamlType::text: break;
    case YamlType::boolean: return nb::bool_(text.front() == 't' || text.front() == 'T');
    case YamlType::integer: {
      const int base = text.starts_with("0o") || text.starts_with("0x") ? 0 : 10;  // 0 reads the prefix
      return nb::module_::import_("builtins").attr("int")(text, base);
    }
    case YamlType::real:
      if (text.find_first_of("nN") != std::string::npos) std::erase(text, '.');  // .inf and .nan
      return nb::float_(nb::cast(text));
  }
  return nb::cast(text);
}

// With `as_text`, or below one of the keys `text_keys` of this value, scalars stay as they are written.
nb::object yaml_to_python(const YamlValue& value, bool as_text,
                          const std::vector<std::string>& text_keys = {}) {
  if (value.is_scalar()) return scalar_to_python(value.text(), as_text ? YamlType::text : value.type());
  if (value.is_list()) {
    nb::list items;
    for (const YamlValue& item : value.items()) items.append(yaml_to_python(item, as_text));
    return items;
  }
  if (!value.is_map()) return nb::none();
  const YamlMap map = value.map();
  nb::dict entries;
  for (const std::string& key : map.keys()) {
    const nb::object name = scalar_to_python(key, map.type_of_key(key));
    if (entries.contains(name))
      map.find(key).fail("has the same value as an earlier key; remove one, or quote it");
    entries[name] = yaml_to_python(map.find(key), as_text || std::ranges::count(text_keys, key) > 0);
  }
  return entries;
}

template <class Read>
auto read_yaml(const std::string& text, const std::string& origin, const Read& read) {
  YamlDocument document = value_or_raise(YamlDocument::parse(text, origin));
  auto value = read(document.top());
  value_or_raise(document.finish());
  return value;
}

// The config of one run of a sweep.
struct TrialConfig {
  RunConfig run;
  Split data = {};  // optional
};

Result<TrialConfig> load_trial_config(const std::string& base,
                                      const std::vector<std::pair<std::string, Sets>>& layers,
                                      bool external_loop, bool simulated) {
  Overrides overrides{.external_loop = external_loop, .simulated = simulated};
  for (const auto& [origin, sets] : layers) overrides.layers.push_back({origin, sets});
  GOSSAMER_TRY_ASSIGN(RunConfig run, base.empty() ? parse_run_config("", "sweep", overrides)
                                                  : load_run_config(base, overrides));
  run.name = "run";
  // Disable the outputs that only a standalone run needs.
  run.report.save_models = false;
  run.report.watch = "off";
  if (!external_loop) {
    run.checkpoint.every = {};
    run.checkpoint.every_steps = 0;
  }
  return TrialConfig{std::move(run)};
}

void set_seed(TrialConfig& config, const std::string& stream, std::uint64_t seed) {
  Seeds& seeds = config.run.seeds;
  const std::map<std::string, std::uint64_t*> streams = {{"split", &seeds.split},
                                                         {"partition", &seeds.partition},
                                                         {"model", &seeds.model},
                                                         {"batches", &seeds.batches},
                                                         {"exchange", &seeds.exchange},
                                                         {"network", &seeds.network},
                                                         {"graph", &config.run.topology.seed}};
  *streams.at(stream) = seed;
}

// Keeps the communication, and minimizes the computation.
void make_probe(TrialConfig& config) {
  config.run.seeds = Seeds(1);
  config.run.topology.seed = 1;
  TrainerOptions& trainer = config.run.trainer;
  if (needs_data(trainer.task)) trainer.data.validation_fraction = 0.001;
  trainer.partition = {};
  trainer.time = {};
  trainer.batch_size = is_pytorch(trainer.task) ? 2 : 1;  // BatchNorm needs two samples
  trainer.optimizer.learning_rate = 1e-9;                 // cannot diverge
}

// Returns the data of a run. The last two datasets are kept, so that forked runs share their memory.
// `contents` identifies the contents of the files.
Result<Split> cached_data(const RunConfig& run, const std::string& contents) {
  struct Loaded {
    std::string contents;
    DataOptions options;
    std::uint64_t seed = 0;
    Split data;
  };
  static std::vector<Loaded> loaded;
  if (!needs_data(run.trainer.task) || is_pytorch(run.trainer.task)) return Split{};
  for (const Loaded& one : loaded)
    if (one.contents == contents && one.seed == run.seeds.split && one.options == run.trainer.data)
      return one.data;
  if (loaded.size() == 2) loaded.erase(loaded.begin());
  GOSSAMER_TRY_ASSIGN(Split data, load_data(run.trainer.data, run.seeds.split));
  loaded.push_back({contents, run.trainer.data, run.seeds.split, data});
  return data;
}

Row make_row(Values run, const Values& averaged, const std::vector<Evaluation>& peers) {
  Row row{std::move(run), {}};
  for (const auto& [name, value] : averaged) row.first["averaged_" + name] = value;
  for (const Evaluation& peer : peers) {
    row.second["local_test_loss"].push_back(peer.loss);
    row.second["local_accuracy"].push_back(peer.accuracy);
    for (const auto& [name, value] : peer.scalars) row.second[name].push_back(value);
  }
  return row;
}

std::vector<Row> to_rows(const sim::SimulationOutcome& outcome) {
  double steps = 0;
  double bytes = 0;
  double received = 0;
  std::vector<Evaluation> finished;
  for (const sim::PeerOutcome& peer : outcome.peers) {
    if (peer.crashed || peer.evicted) continue;
    bytes += static_cast<double>(peer.bytes_sent);
    received += static_cast<double>(peer.bytes_received);
    steps += static_cast<double>(peer.steps);
    finished.push_back({.loss = peer.loss, .accuracy = peer.accuracy, .scalars = peer.scalars});
  }
  const auto survivors = static_cast<double>(finished.size());
  steps = outcome.job_steps.value_or(steps / survivors);
  std::vector<Row> rows;
  for (const sim::CurvePoint& point : outcome.curve)
    // The final result replaces a point at the last step, which was evaluated on a subset of the test set.
    if (outcome.error || static_cast<double>(point.step) < steps)
      rows.push_back(make_row({{"step", static_cast<double>(point.step)},
                               {"seconds", point.seconds},
                               {"bytes_sent", point.bytes_per_peer},
                               {"bytes_received", point.bytes_received_per_peer},
                               {"loss", point.loss},
                               {"test_loss", point.test_loss},
                               {"accuracy", point.accuracy},
                               {"consensus_distance", point.consensus_distance}},
                              point.scalars, point.local));
  if (!outcome.error)
    rows.push_back(make_row({{"step", steps},
                             {"seconds", outcome.seconds},
                             {"bytes_sent", bytes / survivors},
                             {"bytes_received", received / survivors},
                             {"loss", outcome.train_loss},
                             {"test_loss", outcome.loss},
                             {"accuracy", outcome.accuracy},
                             {"consensus_distance", outcome.consensus_distance}},
                            outcome.scalars, finished));
  return rows;
}

// The curve, the message of any error, and whether that is a divergence.
using TrialOutcome = std::tuple<std::vector<Row>, std::string, bool>;

Result<TrialOutcome> simulate_trial(const TrialConfig& config, const NetworkModel& network,
                                    std::size_t points, bool evaluate, const std::string& out,
                                    TorchModel* torch) {
  sim::SimulationSetup setup{.run = config.run,
                             .network = network.options,
                             .faults = network.faults,
                             .seed = config.run.seeds.network,
                             .out = out,
                             .curve_points = points,
                             .evaluate_curve = evaluate};
  setup.data = config.data;
  setup.torch = torch;
  // The curve has the evaluations, so the peers' own records can be few.
  constexpr std::uint64_t kNever = 1'000'000'000'000;
  setup.run.report.evaluate_every_epochs = 0;
  setup.run.report.interval_steps = out.empty() ? kNever : config.run.trainer.steps / points;
  GOSSAMER_TRY_ASSIGN(const sim::SimulationOutcome outcome, sim::simulate_fastest_way(setup));
  if (!outcome.error) return TrialOutcome(to_rows(outcome), "", false);
  return TrialOutcome(to_rows(outcome), outcome.error->message, outcome.error->code == Errc::diverged);
}

void bind_trial_config(nb::module_& module) {
  using Config = TrialConfig;
  nb::class_<Config> type(
      module, "TrialConfig",
      "The config of one run of a sweep. ``steps``, ``epochs`` and ``seconds`` are the trainer's length.");
  type.def_static(
      "load",
      [](const std::string& base, const std::vector<std::pair<std::string, Sets>>& layers, bool external_loop,
         bool simulated) {
        return value_or_raise(load_trial_config(base, layers, external_loop, simulated));
      },
      "base"_a, "layers"_a, "external_loop"_a, "simulated"_a);
  type.def("check", [](const Config& self) { value_or_raise(check_compatibility(self.run)); });
  type.def_prop_ro(
      "exact_steps", [](const Config& self) { return self.run.synchronization.exact_steps; },
      "The length of the exact start, unless the run shortens it on a slow link.");
  type.def_prop_ro("unused_warning", [](const Config& self) { return self.run.unused_warning; });
  type.def("to_yaml", [](const Config& self) { return to_yaml(self.run); });
  type.def("task_config", [](const Config& self) { return TaskConfig{self.run}; });
  type.def("set_seed", &set_seed, "stream"_a, "seed"_a);
  type.def("make_probe", &make_probe, "Keeps the communication, and minimizes the computation.");
  type.def(
      "hold_out",
      [](Config& self, double fraction) {
        if (needs_data(self.run.trainer.task)) self.run.trainer.data.validation_fraction = fraction;
      },
      "fraction"_a, "Evaluates on this fraction of the training set instead of the test set.");
  type.def(
      "with_data",
      [](const Config& self, const std::string& contents) {
        return Config{self.run, value_or_raise(cached_data(self.run, contents))};
      },
      "contents"_a,
      "Returns a copy that holds the dataset, which is cached by a hash of the files' ``contents``.");
  type.def(
      "simulate",
      [](const Config& self, const NetworkModel& network, std::size_t points, bool evaluate,
         const std::string& out, TorchModel* torch) {
        return call_runtime([&] { return simulate_trial(self, network, points, evaluate, out, torch); });
      },
      "network"_a, "points"_a, "evaluate"_a, "out"_a, "torch"_a.none() = nb::none(),
      "Runs the built-in trainer. Returns its curve, its error or an empty string, and whether it has "
      "diverged. Each point of the curve has the values of the run, and those of each peer's model.");
  type.def_prop_rw(
      "steps", [](const Config& self) { return self.run.trainer.steps; },
      [](Config& self, std::uint64_t steps) { self.run.trainer.steps = steps; });
  type.def_prop_rw(
      "epochs", [](const Config& self) { return self.run.trainer.epochs; },
      [](Config& self, double epochs) { self.run.trainer.epochs = epochs; });
  type.def_prop_rw(
      "seconds", [](const Config& self) { return seconds(self.run.trainer.time); },
      [](Config& self, double time) { self.run.trainer.time = from_seconds(time); });
  type.def_prop_ro("peers", [](const Config& self) { return self.run.initial_peers(); });
  type.def_prop_ro("local_steps", [](const Config& self) { return self.run.synchronization.local_steps; });
  type.def_prop_ro("average_every",
                   [](const Config& self) { return self.run.synchronization.average_every; });
  type.def_prop_ro("ratio_warmup", [](const Config& self) { return self.run.ratio_warmup; });
  const auto is_static = [](const RunConfig& run) {
    return run.trainer.adapt_every == 0 && run.membership.mode == MembershipMode::fixed;
  };
  type.def_prop_ro("depends_on_timing", [is_static](const Config& self) {
    const SynchronizationOptions& options = self.run.synchronization;
    return options.mode != Synchronization::sync || options.backup_workers > 0 || !is_static(self.run);
  });
  type.def_prop_ro("supports_time_limit", [is_static](const Config& self) {
    return self.run.synchronization.mode == Synchronization::async && is_static(self.run);
  });
}

}  // namespace

void bind_sweep(nb::module_& module) {
  bind_trial_config(module);
  module.def("config_keys", &run_config_keys);
  module.def("shorthand_key", &shorthand_key, "section"_a, "value"_a,
             "Returns the key within a config section that a scalar sets, or an empty string.");
  module.def(
      "check_values",
      [](const std::string& origin, const Sets& sets) {
        value_or_raise(check_values({origin, sets}));
      },
      "origin"_a, "sets"_a, "Validates pairs of config key and YAML value, each by itself.");
  module.def(
      "parse_yaml",
      [](const std::string& text, const std::string& origin) {
        return read_yaml(text, origin, [](const YamlValue& top) { return yaml_to_python(top, false); });
      },
      "text"_a, "origin"_a, nb::sig("def parse_yaml(text: str, origin: str) -> typing.Any"),
      "Returns nested dicts and lists, whose keys and values have the types of YAML 1.2.");
  module.def(
      "read_yaml",
      [](const std::string& path, const std::vector<std::string>& text_keys) {
        Result<std::string> text = read_text_file(path, kYamlBytesMax);
        if (!text) text.error().code = Errc::invalid_argument;
        return read_yaml(value_or_raise(std::move(text)), path,
                         [&](const YamlValue& top) { return yaml_to_python(top, false, text_keys); });
      },
      "path"_a, "text_keys"_a = std::vector<std::string>(),
      nb::sig("def read_yaml(path: str, text_keys: collections.abc.Sequence[str] = ()) -> typing.Any"),
      "Like ``parse_yaml()``. The scalars below the top-level keys ``text_keys`` stay as they are written.");
  module.def(
      "parse_bytes",
      [](const std::string& text, const std::string& origin) {
        return read_yaml(text, origin, [](const YamlValue& value) { return value.bytes(); });
      },
      "text"_a, "origin"_a);
  module.def(
      "parse_seconds",
      [](const std::string& text, const std::string& origin) {
        return read_yaml(text, origin, [](const YamlValue& value) { return seconds(value.duration()); });
      },
      "text"_a, "origin"_a);
  module.def("format_bytes", &format_bytes, "count"_a);
  module.def("format_duration", &format_duration, "seconds"_a);
  module.def(
      "student_t_quantile",
      [](double degrees, double probability) {
        return boost::math::quantile(boost::math::students_t(degrees), probability);
      },
      "degrees_of_freedom"_a, "probability"_a);
}

}  // namespace gossamer
