// The file of `gossamer sweep`: which runs to compare, and what to make of their results.
//
// docs/sweep.md documents every key.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"
#include "runtime/config/run_config.h"
#include "simulator/network_options.h"

namespace gossamer::sweep {

// Keys of run files, and their values as YAML.
using Sets = std::vector<std::pair<std::string, std::string>>;

// A key of run files, and the values to choose from.
struct Tunable {
  std::string key;
  std::vector<std::string> values;
};

// One value of an axis: what it changes in the run file.
struct Variant {
  std::string name;
  Sets sets;
  std::vector<Tunable> tune = {};  // beside or instead of the keys of TunePlan
};

struct GridAxis {
  std::string name;
  bool key = false;  // a key of run files; the other axes win over it
  std::vector<Variant> variants;
};

// The seeds that differ between the repetitions of a cell.  All cells get the same ones, so that their
// results can be compared in pairs.
struct SeedPlan {
  std::size_t count = 3;
  std::uint64_t first = 1;
  std::vector<std::string> vary = {"partition", "model", "batches", "exchange", "network", "graph"};
};

// A network of the simulator.
struct NetworkChoice {
  sim::NetworkOptions options;
  std::optional<sim::FaultPlan> faults;
  std::string yaml;  // which both were read from
};

// When a run had that much for the first time, or so little loss: steps, time, bytes, accuracy, own_accuracy
// or loss.
struct Moment {
  std::string measure;
  double amount = 0;
};

// How long each run is.  The learning rate's schedule ends there.
struct Budget {
  std::uint64_t steps = 0;           // 0: as the run file says, unless bytes or seconds are given
  double bytes = 0;                  // sent by a peer; 0: no limit
  double seconds = 0;                // of virtual time; 0: no limit
  std::optional<Moment> until = {};  // results say when that was reached: an accuracy or a loss

  // Whether it counts instead of the run file's length.
  bool limits() const { return steps > 0 || bytes > 0 || seconds > 0; }
};

// How settings are chosen before the runs whose results count (tuning.h).
struct TunePlan {
  std::vector<Tunable> keys;
  std::vector<std::size_t> per;  // the axes for whose values it is done apart
  std::uint64_t seed = 100;      // the first of `seeds`; all others than those of the results
  std::size_t seeds = 1;
  std::size_t trials = 0;   // of each method; 0: as many as the method with the fewest combinations has
  std::uint64_t steps = 0;  // of a trial; 0: as long as the runs
  std::size_t halving =
      0;  // after a short training only one of so many goes on to a longer one; 0: all are as long
  double validation = 0.2;  // the part of the training set on which settings are judged
};

struct Comparison {
  std::size_t axis = 0, variant = 0;  // all others of the axis are compared with this one
  bool wanted = false;
  double confidence = 0.95;
};

// What figures and tables can show of a run: a member of TrialPoint, or "time".  Only tables have the last
// one, the difference to the value that all others are compared with.
inline constexpr std::string_view kMeasures[] = {"steps",        "time", "bytes",      "accuracy",
                                                 "own_accuracy", "loss", "train_loss", "consensus_distance",
                                                 "difference"};

// By axis of the grid: the values that a figure or table shows, in ascending order.  Empty: all.
using Shown = std::vector<std::vector<std::size_t>>;

struct FigureSpec {
  std::string kind = "lines";                               // lines | dots | scatter
  std::vector<std::string> x = {"steps", "time", "bytes"};  // a figure for each
  std::string y = "accuracy";
  std::size_t line = 0;                   // the axis of the grid whose values have a colour each
  std::size_t row = 0;                    // dots: the axis whose values have a row each
  std::optional<std::size_t> panel = {};  // scatter: the axis whose values have a panel each
  Shown only = {};
  std::string x_scale = "auto";  // auto | linear | log
  std::optional<std::pair<double, double>> y_range = {};
};

struct TableSpec {
  std::size_t rows = 0;  // the axis whose values have a row each
  std::string value = "accuracy";
  // The axes whose values are across, from the outermost heading to the innermost; empty: all others that
  // have several.
  std::vector<std::size_t> columns = {};
  Shown only = {};
  std::optional<Moment> at = {};  // none: the end
};

struct SweepFile {
  std::string name, directory;          // of the file
  std::string base;                  // path of the run file that the cells start from
  bool simulated = true;             // else by `gossamer run`
  std::vector<std::string> command;  // with a training loop of its own; only if not simulated
  SeedPlan seeds;
  std::vector<GridAxis> grid;
  // Each is a value of the grid's last axis, `network`; none: the default one, and no such axis.
  std::vector<NetworkChoice> networks;
  Budget budget;
  std::size_t points = 20;  // of each curve
  TunePlan tune;
  Comparison compare;
  std::vector<FigureSpec> figures;
  std::vector<TableSpec> tables;
};

// The axis that a sweep is about: the one that is compared, or else the one with the most values.
// 0 if there is none.
std::size_t main_axis(const SweepFile& file);

// Whether more than one value of an axis is shown.
bool has_several(const SweepFile& file, const Shown& only, std::size_t axis);
// The axes whose values are the columns of a table.
std::vector<std::size_t> across(const SweepFile& file, const TableSpec& table);

// Whether any settings are to be chosen.
bool tunes(const SweepFile& file);

Result<SweepFile> load_sweep_file(const std::string& path);
Result<SweepFile> parse_sweep_file(std::string_view text, const std::string& origin);

}  // namespace gossamer::sweep
