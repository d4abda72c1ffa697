#include "sweep/timing.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/file.h"
#include "trainer/tasks.h"

namespace gossamer::sweep {
namespace {

constexpr std::uint64_t kRounds = 24;  // a multiple of the periods of most schedules
// Bounds on the length of a timing trial when step times vary.
constexpr std::uint64_t kMinTimingSteps = 1440, kMaxTimingSteps = 10'000;

bool is_network_independent(const Trial& trial) {
  const RunConfig& run = trial.run;
  return run.synchronization.mode == Synchronization::sync && run.synchronization.backup_workers == 0 &&
         run.trainer.adapt_every == 0 && run.membership.mode == MembershipMode::fixed &&
         (!trial.faults || trial.faults->crashes.empty());
}

// Asynchronous peers do not wait for each other, so under a time budget each takes as many steps as it can.
bool is_time_limited(const SweepFile& file, const RunConfig& run) {
  return file.budget.seconds > 0 && run.synchronization.mode == Synchronization::async &&
         run.membership.mode == MembershipMode::fixed && run.trainer.adapt_every == 0 &&
         run.local_world_size == 1;
}

// Returns true if step times depend on the seed.
bool has_random_timing(const Trial& trial) { return trial.faults || trial.network.random(); }

// Returns true if step times are not constant.
bool has_variable_step_time(const Trial& trial) {
  const SynchronizationOptions& synchronization = trial.run.synchronization;
  return has_random_timing(trial) || synchronization.local_steps > 1 || synchronization.average_every > 0 ||
         trial.run.ratio_warmup > 0;
}

// Returns a trial with the same communication but minimal computation. If step times are constant, a few
// steps suffice.
Trial timing_trial(const Trial& trial) {
  Trial timing = trial;
  timing.label = "timing " + trial.label;
  timing.trains = false;
  TrainerOptions& training = timing.run.trainer;
  const Seeds seeds = timing.run.seeds;
  timing.run.seeds = Seeds(1);
  timing.run.topology.seed = 1;
  timing.points = 3;
  training.steps = 3 * kRounds * timing.run.synchronization.local_steps;
  if (has_variable_step_time(timing))
    training.steps = timing.points = std::clamp(trial.run.trainer.steps, kMinTimingSteps, kMaxTimingSteps);
  if (has_random_timing(timing)) {
    timing.run.seeds.network = seeds.network;
    timing.run.topology.seed = trial.run.topology.seed;
  }
  if (needs_data(training.task)) training.data.validation_fraction = 0.001;  // minimize evaluation cost
  training.partition = {};
  training.time = {};
  training.batch_size = 1;
  training.optimizer.learning_rate = 1e-9;  // cannot diverge
  return timing;
}

// Converts between steps, elapsed seconds and bytes sent, based on a timing trial.
class CostCurve {
 public:
  CostCurve(const Trial& timing, const TrialRunner& trials) : points_(trials[timing].points) {
    if (!has_variable_step_time(timing)) points_.resize(3);  // exclude shutdown
    const TrialPoint &from = points_[has_variable_step_time(timing) ? 0 : 1], &to = points_.back();
    const auto steps = static_cast<double>(to.step - from.step);
    seconds_ = (to.seconds - from.seconds) / steps;
    bytes_ = (to.bytes - from.bytes) / steps;
  }

  double seconds_after(double step) const { return interpolate(step, &step_of, &seconds_of, seconds_); }
  double steps_after(double seconds) const {
    return interpolate(seconds, &seconds_of, &step_of, seconds_ > 0 ? 1 / seconds_ : 1e15);
  }
  double steps_for(double bytes) const {
    return interpolate(bytes, &bytes_of, &step_of, bytes_ > 0 ? 1 / bytes_ : 1e15);
  }

 private:
  using Member = double (*)(const TrialPoint&);
  static double step_of(const TrialPoint& point) { return static_cast<double>(point.step); }
  static double seconds_of(const TrialPoint& point) { return point.seconds; }
  static double bytes_of(const TrialPoint& point) { return point.bytes; }

  // Interpolates linearly between the points, and extrapolates with `slope` beyond the last one.
  double interpolate(double x, Member at, Member value, double slope) const {
    const auto next = std::ranges::find_if(points_, [&](const auto& point) { return at(point) > x; });
    if (next == points_.begin()) return value(points_.front());
    const TrialPoint& from = next[-1];
    if (next != points_.end()) slope = (value(*next) - value(from)) / (at(*next) - at(from));
    return value(from) + (x - at(from)) * slope;
  }

  std::vector<TrialPoint> points_;
  double seconds_ = 0, bytes_ = 0;  // mean per step
};

// Returns the number of steps that fit the budget. Unless the step limit applies, rounds down so that the run
// ends with an exchange.
std::uint64_t steps_within(const Budget& budget, const CostCurve& table, std::uint64_t local_steps) {
  double steps = budget.steps > 0 ? static_cast<double>(budget.steps) : 1e15;
  if (budget.bytes > 0) steps = std::min(steps, table.steps_for(budget.bytes));
  if (budget.seconds > 0) steps = std::min(steps, table.steps_after(budget.seconds));
  const auto rounded = static_cast<std::uint64_t>(std::max(1.0, std::floor(steps)));
  return rounded == budget.steps ? rounded : std::max(rounded / local_steps, std::uint64_t{1}) * local_steps;
}

}  // namespace

Result<std::vector<CellTrial>> prepare_trials(const SweepFile& file, const std::vector<Cell>& cells,
                                              TrialRunner& trials, bool times) {
  std::vector<Trial> timing_trials;
  std::vector<CellTrial> prepared;
  for (const Cell& cell : cells) {
    if (!cell.rejected.empty()) continue;
    CellTrial& entry = prepared.emplace_back();
    entry.trial = {.run = cell.run,
                   .label = fmt::format("{}, seed {}", combination_label(file, cell.at), cell.seed),
                   .points = file.points,
                   .simulated = file.simulated};
    for (std::string argument : file.command) {
      if (argument == "{seed}") argument = std::to_string(cell.seed);
      entry.trial.command.push_back(expand_placeholders(std::move(argument), file, cell.at));
      if (const std::string& path = entry.trial.command.back();
          path.ends_with(".py") || path.ends_with(".sh"))
        entry.trial.scripts += read_file(path).value_or("");
    }
    Trial on_network = entry.trial;
    if (!file.networks.empty()) {
      const NetworkChoice& network = file.networks[cell.at.back()];
      const std::string size = fmt::format("parameters {}", network.options.parameters);
      on_network.network = network.options;
      on_network.faults = network.faults;
      on_network.network_yaml = network.yaml;
      entry.trial.network.parameters = network.options.parameters;
      entry.trial.network_yaml = size;
    }
    const bool network_independent = is_network_independent(on_network);
    const bool time_limited = is_time_limited(file, cell.run);
    const bool counts_steps = file.budget.bytes > 0 || (file.budget.seconds > 0 && !time_limited);
    if (time_limited) {
      on_network.run.trainer.time = from_seconds(file.budget.seconds);
      on_network.run.trainer.steps = file.budget.steps;
    }
    if (counts_steps || (times && network_independent && !file.networks.empty())) {
      entry.timing = timing_trial(on_network);
      timing_trials.push_back(*entry.timing);
    }
    if (!network_independent) entry.trial = std::move(on_network);
  }
  GOSSAMER_TRY(trials.run(timing_trials));
  for (CellTrial& entry : prepared) {
    if (!entry.timing || (file.budget.bytes == 0 && file.budget.seconds == 0)) continue;
    Budget budget = file.budget;
    // Peers enforce trainer.time themselves, so do not convert that limit into steps.
    if (entry.trial.run.trainer.time > Duration::zero()) budget.seconds = 0;
    const bool timed = trials[*entry.timing].failed.empty();  // cell_result() reports a failure
    entry.trial.run.trainer.steps =
        timed ? steps_within(budget, {*entry.timing, trials}, entry.trial.run.synchronization.local_steps)
              : 1;
  }
  return prepared;
}

TrialResult cell_result(const CellTrial& cell, const TrialRunner& trials) {
  TrialResult result = trials[cell.trial];
  const bool needs_retiming = cell.timing && cell.timing->network_yaml != cell.trial.network_yaml;
  if (cell.timing && !trials[*cell.timing].failed.empty()) result.failed = trials[*cell.timing].failed;
  if (!needs_retiming || !result.failed.empty()) return result;
  const CostCurve table(*cell.timing, trials);
  for (TrialPoint& point : result.points)
    point.seconds = table.seconds_after(static_cast<double>(point.step));
  return result;
}

}  // namespace gossamer::sweep
