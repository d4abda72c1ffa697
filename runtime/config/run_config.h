// Loads and writes the YAML configuration of a run. docs/reference/configuration.md lists the keys.
//
// Precedence: --set flags > GOSSAMER_* variables > program arguments > file > algorithm preset > default. An
// unknown key is an error that gives its line and column and suggests the closest valid key. So is a key that
// would have no effect in the run, unless an override of higher precedence has changed the key that decides
// this: `--set compression=top-k` also replaces the options of the file's codec. Such keys cause a warning.
//
// The commands, the Python package and the C++ library all validate their settings here and in check_run().
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/environment.h"
#include "base/ids.h"
#include "base/result.h"
#include "gossip/conflict.h"
#include "runtime/config/options.h"
#include "runtime/config/trainer_options.h"

namespace gossamer {

struct TrainerOptions {
  TaskOptions task;  // model and loss
  DataOptions data;
  PartitionOptions partition;
  OptimizerOptions optimizer;
  ScheduleOptions schedule;
  std::size_t batch_size = 32;
  std::uint32_t gradient_accumulation_steps = 1;  // the nominal count of batches per step
  double epochs = 10;
  std::uint64_t steps = 0;        // overrides `epochs` if non-zero
  Duration time{};                // async mode: time limit that overrides `epochs` if non-zero
  std::uint64_t adapt_every = 0;  // AdaComm: steps between updates of local_steps; 0 disables it
  std::string device = "cpu";     // cpu | cuda
  std::string start_from;         // checkpoint directory of another run
  // For straggler experiments: every step takes at least `min_step_time`, and one peer is `factor` times
  // slower.
  Duration min_step_time{};
  struct Straggler {
    PeerId peer = 0;
    double factor = 1;
  } straggler;
};

struct ReportOptions {
  std::uint64_t interval_steps = 0;  // steps between metrics records; 0 means 1% of the run
  double evaluate_every_epochs = 1;  // test-set evaluation of the local model; 0 disables it
  bool save_models = true;
  std::string watch;  // dashboard: a port, address:port or "off"; empty picks a free port
};

// The checkpoint schedule.
struct CheckpointOptions {
  Duration every = std::chrono::minutes(10);  // 0 disables time-based checkpoints
  std::uint64_t every_steps = 0;              // 0 disables step-based checkpoints
  std::uint32_t keep = 2;                     // number of recent checkpoints to keep
  // The user has set no interval. It is then not an error if the training loop cannot save checkpoints.
  bool automatic = true;
  bool accept_changed_job = false;  // see runtime/checkpoint/job_checker.h

  bool enabled() const { return every > Duration::zero() || every_steps > 0; }
};

// The interface through which a user's training script uses the runtime.
enum class ScriptApi : std::uint8_t {
  unknown,  // for tools that inspect a config; only the rules that hold for all scripts apply
  cpp,
  pytorch,
  numpy,
};

// The facts about a training script that determine which settings it supports (check_run.h).
struct ScriptTraits {
  ScriptApi api = ScriptApi::unknown;
  bool nodes_as_peers = false;  // several processes form one peer
};

// The text and the overrides from which a config was loaded.
struct ConfigSources;

// The settings of a run, after all defaults and overrides have been applied.
struct RunConfig : ExchangeOptions {
  std::string name;            // defaults to the config file's stem
  bool external_loop = false;  // a user's program trains instead of `trainer`
  bool simulated = false;      // the simulator replaces the hosts and the network
  bool temporary = false;      // the output directory is only read back and deleted, so it needs no pictures
  bool strict_checks = true;   // what is only inferred about a script is an error, and not a warning
  std::string unused_warning;  // names the keys that overrides have made ineffective, if any
  TrainerOptions trainer;
  CheckpointOptions checkpoint;
  ReportOptions report;
  ScriptTraits script;                           // only with `external_loop`
  std::shared_ptr<const ConfigSources> sources;  // null if the config was built in code
};

// Values that override the file and earlier layers. If a layer selects a different codec, for example, lower
// layers' options for the previous codec are ignored.
struct OverrideLayer {
  std::string origin;  // for error messages
  std::vector<std::pair<std::string, std::string>> sets;
};

// Values that take precedence over the config file.
struct Overrides {
  std::vector<std::pair<std::string, std::string>> sets;  // --set trainer.epochs=3
  std::optional<std::size_t> peers;                       // --peers
  std::string transport = {};                             // --transport
  std::string topology = {};                              // --topology; replaces the whole section
  std::optional<Environment> environment;                 // defaults to the process environment
  // (key, YAML value) pairs from a user program, such as Python keyword arguments. The environment overrides
  // them, so that users can change settings without editing the program.
  std::vector<std::pair<std::string, std::string>> arguments = {};
  bool external_loop = false;  // a user program trains, so `trainer` keys are errors
  // For tools that inspect any config: `external_loop` applies only if there is no `trainer` section.
  bool either_loop = false;
  // Keys of real runs, such as `transport`, are then dropped with a warning, or rejected if a flag sets them.
  bool simulated = false;
  std::vector<OverrideLayer> layers = {};  // highest precedence
  ScriptTraits script = {};                // only with `external_loop`
};

// Loads a config file, applies the preset, environment and `overrides`, and validates all values. Paths in
// the file are relative to its directory; paths in flags and variables are relative to the working directory.
// Errors: invalid_argument ("file:line:column: key: cause; remedy"); not_found or io for the file and the
// data and topology files that it refers to.
Result<RunConfig> load_run_config(const std::string& path, const Overrides& overrides = {});
// Like load_run_config(), but parses `text` as if it were the file `origin`. Data files need not exist.
Result<RunConfig> parse_run_config(std::string_view text, const std::string& origin,
                                   const Overrides& overrides = {});

struct ChangedConfig {
  RunConfig run;
  std::vector<std::string> ineffective_keys;  // load_run_config() would reject these keys
};

// Returns the config that the user would get by making `changes` in the sources of `run`. Presets and other
// defaults follow the changes. A config that was built in code counts as a file that sets every key.
// Errors: those of load_run_config(), except for keys without an effect.
Result<ChangedConfig> reload_with_changes(const RunConfig& run, const Remedy& changes);

// Returns the config that the user would get with the same preset and `graph` as the topology. For example,
// `algorithm: auto` may then select another algorithm, or other hops.
// REQUIRES: `run` was loaded from a file or from text, and `graph` has as many peers.
Result<ChangedConfig> reload_with_graph(const RunConfig& run, const TopologySpec& graph);

// Whether neither the config file at `path`, which may be empty, nor an override describes a graph or lists
// the peers. Errors: those of load_run_config().
Result<bool> leaves_graph_to_preset(const std::string& path, const Overrides& overrides);

// Reads only the settings that help to determine this process's rank and the number of peers: the topology's
// peers, the membership mode and limit, and control.port. Everything else depends on that number, and keeps
// its default. topology.peers is 0 if no source sets it. `path` may be empty.
Result<RunConfig> load_launch_settings(const std::string& path, const Overrides& overrides);

// Returns the resolved config with every applicable key. Loading the result gives the same config.
std::string to_yaml(const RunConfig& run);

// Returns all config keys as dotted paths, e.g. "trainer.optimizer.momentum", except keys inside list items.
std::vector<std::string> run_config_keys();

// All keys that environment variables can set, including shorthands.
std::vector<std::string> environment_keys();

// Returns the environment variable for a key, e.g. GOSSAMER_TRAINER_BATCH_SIZE for "trainer.batch_size".
std::string env_var_name(std::string_view key);

// Returns a warning for each GOSSAMER_* variable that looks like a misspelled key. Other unknown variables
// are ignored, because other programs may use them.
std::vector<std::string> misspelled_variables(const Environment& environment);

}  // namespace gossamer
