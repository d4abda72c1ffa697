// The run file: everything that one run is, in YAML.
//
// Keys, defaults and reasons are documented in docs/run-file.md.  Precedence: --set flag > GOSSAMER_*
// environment > a program's arguments > file > preset of the algorithm > default.  An unknown key is an error
// that names the nearest known one, with line and column.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>
#include <functional>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"
#include "base/environment.h"
#include "runtime/config/options.h"
#include "trainer/data.h"
#include "trainer/optimizer.h"
#include "trainer/tasks.h"

namespace gossamer {

struct TrainerOptions {
  TaskOptions task;  // which model and loss
  DataOptions data;
  PartitionOptions partition;
  OptimizerOptions optimizer;
  ScheduleOptions schedule;
  std::size_t batch_size = 32;
  double epochs = 10;
  std::uint64_t steps = 0;        // instead of epochs, when not 0
  Duration time{};                // asynchronous: a peer takes no step after it; then epochs do not count
  std::uint64_t adapt_every = 0;  // steps after which the loss decides on synchronization.local_steps; 0: never
  bool catch_up = false;          // a peer that lags leaves out gradients until it has caught up
  std::string device = "cpu";     // cpu | cuda
  // For experiments with slow peers: a step takes at least `pace` (0: as fast as it can be), and at one peer
  // `factor` times as long as it would.
  Duration min_step_time{};
  struct Straggler {
    PeerId peer = 0;
    double factor = 1;
  } straggler;
};

struct ReportOptions {
  std::uint64_t interval_steps = 0;  // between two records of one peer; 0: a hundredth of the run
  double evaluate_every_epochs = 1;  // test loss and accuracy of each peer's own model; 0 never
  bool save_models = true;
  std::string watch;  // where the run can be watched: a port, or address:port; off; empty: any free port
};

// When the peers save what they need to go on later.
struct CheckpointOptions {
  Duration every = std::chrono::minutes(10);  // 0: not after a time
  std::uint64_t every_steps = 0;              // 0: not after a number of steps
  std::uint32_t keep = 2;                     // the newest ones

  bool enabled() const { return every > Duration::zero() || every_steps > 0; }
};

struct RunConfig : ExchangeOptions {
  std::string name;                // of the file, without folder and extension
  std::size_t local_world_size = 1;  // that are one peer together (runtime/node/node_session.h)
  TrainerOptions trainer;
  CheckpointOptions checkpoint;
  ReportOptions report;
};

// Values that lie over the file's, and over those of earlier layers: if a layer names another codec, then
// what lies below it about the old one does not count.
struct OverrideLayer {
  std::string origin;  // for error messages
  std::vector<std::pair<std::string, std::string>> sets;
};

// What comes before the file's own values.
struct Overrides {
  std::vector<std::pair<std::string, std::string>> sets;  // --set trainer.epochs=3
  std::optional<std::size_t> peers;                       // --peers
  std::string transport = {};                             // --transport
  std::optional<Environment> environment;                 // empty: this process's own
  // Of a program that has a training loop of its own: what it says comes after the environment, which its
  // user can change without the program.  Then the file's trainer counts for nothing.
  std::vector<std::pair<std::string, std::string>> arguments = {};
  bool external_loop = false;
  std::vector<OverrideLayer> layers = {};  // after all others
  std::string layers_directory = {};          // to which relative paths in `layers` refer
  // Receives a warning for each deprecated key or value. By default, warnings go to stderr.
  std::function<void(const std::string&)> on_deprecation = {};
};

// Reads, applies the algorithm's preset, then the environment, then `overrides`, and checks every value's
// range. Relative paths are relative to the file's folder; those of flags and variables to the current one.
// Errors: invalid_argument ("file:line:column: key: cause; remedy"), not_found and io for the file itself and
// for data and topology files that it names.
Result<RunConfig> load_run_config(const std::string& path, const Overrides& overrides = {});
// The same for a text; `origin` stands for the file's path.  Data files need not exist.
Result<RunConfig> parse_run_config(std::string_view text, const std::string& origin,
                               const Overrides& overrides = {});

// How peers exchange models, for programs with a training loop of their own: the keys of a run file, except
// `name`, `trainer` and `report`.  An algorithm's name alone is a complete choice.  Relative paths are
// relative to the current folder.
Result<ExchangeOptions> parse_exchange_options(std::string_view yaml);

// The resolved run as YAML, every key written out that means something for this run; load_run_config() of it
// gives the same run.
std::string to_yaml(const RunConfig& run);

// Every key that a run file may hold, as "trainer.optimizer.momentum"; those of list items are not among
// them.
std::vector<std::string> run_config_keys();

// All keys that environment variables can set, including shorthands and deprecated names.
std::vector<std::string> environment_keys();

// The environment variable that stands for a key: "trainer.batch_size" is GOSSAMER_TRAINER_BATCH_SIZE.
std::string env_var_name(std::string_view key);

// A warning for each variable that begins with GOSSAMER_ and looks like a misspelt key.  Other variables may
// belong to other programs.
std::vector<std::string> misspelled_variables(const Environment& environment);

}  // namespace gossamer
