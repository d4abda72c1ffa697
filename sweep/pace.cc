#include "sweep/pace.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "trainer/tasks.h"

namespace gossamer::sweep {
namespace {

constexpr std::uint64_t kRounds = 24;  // a multiple of the periods of most schedules
constexpr std::uint64_t kStepsLeast = 1440, kStepsMost = 10'000;  // of a trial that times uneven steps

bool learns_the_same_everywhere(const Trial& trial) {
  const RunConfig& run = trial.run;
  return run.synchronization.mode == Synchronization::sync && run.synchronization.backup_workers == 0 &&
         run.trainer.adapt_every == 0 && run.membership.mode == MembershipMode::fixed &&
         (!trial.faults || trial.faults->crashes.empty());
}

// Peers of an asynchronous run do not wait for each other, so each takes as many steps as the time allows.
bool trains_for_a_time(const SweepFile& file, const RunConfig& run) {
  return file.budget.seconds > 0 && run.synchronization.mode == Synchronization::async &&
         run.membership.mode == MembershipMode::fixed && run.trainer.adapt_every == 0 &&
         run.local_world_size == 1;
}

// Whether the seed decides how long steps take.
bool draws_times(const Trial& trial) { return trial.faults || trial.network.random(); }

// Whether some steps take longer than others.
bool uneven(const Trial& trial) {
  const SynchronizationOptions& synchronization = trial.run.synchronization;
  return draws_times(trial) || synchronization.local_steps > 1 || synchronization.average_every > 0 ||
         trial.run.ratio_warmup > 0;
}

// The same exchanges with hardly any training.  If steps are even, a few of them tell the pace.
Trial pace_trial(const Trial& trial) {
  Trial pace = trial;
  pace.words = "pace of " + trial.words;
  pace.trains = false;
  TrainerOptions& training = pace.run.trainer;
  const Seeds seeds = pace.run.seeds;
  pace.run.seeds = Seeds(1);
  pace.run.topology.seed = 1;
  pace.points = 3;
  training.steps = 3 * kRounds * pace.run.synchronization.local_steps;
  if (uneven(pace))
    training.steps = pace.points = std::clamp(trial.run.trainer.steps, kStepsLeast, kStepsMost);
  if (draws_times(pace)) {
    pace.run.seeds.network = seeds.network;
    pace.run.topology.seed = trial.run.topology.seed;
  }
  if (needs_data(training.task)) training.data.validation_fraction = 0.001;  // hardly any evaluation
  training.partition = {};
  training.time = {};
  training.batch_size = 1;
  training.optimizer.learning_rate = 1e-9;  // never diverges
  return pace;
}

// What has passed after so many steps of such a trial, and the steps after which that has passed.
class Timetable {
 public:
  Timetable(const Trial& pace, const Trials& trials) : points_(trials[pace].points) {
    if (!uneven(pace)) points_.resize(3);  // without the end of the run
    const TrialPoint &from = points_[uneven(pace) ? 0 : 1], &to = points_.back();
    const auto steps = static_cast<double>(to.step - from.step);
    seconds_ = (to.seconds - from.seconds) / steps;
    bytes_ = (to.bytes - from.bytes) / steps;
  }

  double seconds_after(double step) const { return read(step, &step_of, &seconds_of, seconds_); }
  double steps_after(double seconds) const {
    return read(seconds, &seconds_of, &step_of, seconds_ > 0 ? 1 / seconds_ : 1e15);
  }
  double steps_for(double bytes) const {
    return read(bytes, &bytes_of, &step_of, bytes_ > 0 ? 1 / bytes_ : 1e15);
  }

 private:
  using Member = double (*)(const TrialPoint&);
  static double step_of(const TrialPoint& point) { return static_cast<double>(point.step); }
  static double seconds_of(const TrialPoint& point) { return point.seconds; }
  static double bytes_of(const TrialPoint& point) { return point.bytes; }

  // On the lines between the points, and on one with this slope behind the last.
  double read(double x, Member at, Member value, double slope) const {
    const auto next = std::ranges::find_if(points_, [&](const auto& point) { return at(point) > x; });
    if (next == points_.begin()) return value(points_.front());
    const TrialPoint& from = next[-1];
    if (next != points_.end()) slope = (value(*next) - value(from)) / (at(*next) - at(from));
    return value(from) + (x - at(from)) * slope;
  }

  std::vector<TrialPoint> points_;
  double seconds_ = 0, bytes_ = 0;  // of a step, on average
};

// The last step ends with an exchange, unless the budget counts steps.
std::uint64_t steps_within(const Budget& budget, const Timetable& table, std::uint64_t local_steps) {
  double steps = budget.steps > 0 ? static_cast<double>(budget.steps) : 1e15;
  if (budget.bytes > 0) steps = std::min(steps, table.steps_for(budget.bytes));
  if (budget.seconds > 0) steps = std::min(steps, table.steps_after(budget.seconds));
  const auto whole = static_cast<std::uint64_t>(std::max(1.0, std::floor(steps)));
  return whole == budget.steps ? whole : std::max(whole / local_steps, std::uint64_t{1}) * local_steps;
}

}  // namespace

Result<std::vector<CellTrial>> prepare(const SweepFile& file, const std::vector<Cell>& cells, Trials& trials,
                                       bool times) {
  std::vector<Trial> paces;
  std::vector<CellTrial> prepared;
  for (const Cell& cell : cells) {
    if (!cell.rejected.empty()) continue;
    CellTrial& one = prepared.emplace_back();
    one.trial = {.run = cell.run,
                 .words = fmt::format("{}, seed {}", words_for(file, cell.at), cell.seed),
                 .points = file.points,
                 .simulated = file.simulated};
    for (std::string word : file.command) {
      if (word == "{seed}") word = std::to_string(cell.seed);
      one.trial.command.push_back(filled(std::move(word), file, cell.at));
    }
    Trial there = one.trial;
    if (!file.networks.empty()) {
      const NetworkChoice& network = file.networks[cell.at.back()];
      const std::string size = fmt::format("parameters {}", network.options.parameters);
      there.network = network.options;
      there.faults = network.faults;
      there.network_yaml = network.yaml;
      one.trial.network.parameters = network.options.parameters;
      one.trial.network_yaml = size;
    }
    const bool same = learns_the_same_everywhere(there);
    const bool by_clock = trains_for_a_time(file, cell.run);
    const bool counts_steps = file.budget.bytes > 0 || (file.budget.seconds > 0 && !by_clock);
    if (by_clock) {
      there.run.trainer.time = from_seconds(file.budget.seconds);
      there.run.trainer.steps = file.budget.steps;
    }
    if (counts_steps || (times && same && !file.networks.empty())) {
      one.pace = pace_trial(there);
      paces.push_back(*one.pace);
    }
    if (!same) one.trial = std::move(there);
  }
  GOSSAMER_TRY(trials.run(paces));
  for (CellTrial& one : prepared) {
    if (!one.pace || (file.budget.bytes == 0 && file.budget.seconds == 0)) continue;
    Budget budget = file.budget;
    if (one.trial.run.trainer.time > Duration::zero()) budget.seconds = 0;  // the peers look at the clock
    const bool known = trials[*one.pace].failed.empty();                    // otherwise result_of() tells why
    one.trial.run.trainer.steps =
        known ? steps_within(budget, {*one.pace, trials}, one.trial.run.synchronization.local_steps) : 1;
  }
  return prepared;
}

TrialResult result_of(const CellTrial& cell, const Trials& trials) {
  TrialResult result = trials[cell.trial];
  const bool elsewhere = cell.pace && cell.pace->network_yaml != cell.trial.network_yaml;
  if (cell.pace && !trials[*cell.pace].failed.empty()) result.failed = trials[*cell.pace].failed;
  if (!elsewhere || !result.failed.empty()) return result;
  const Timetable table(*cell.pace, trials);
  for (TrialPoint& point : result.points)
    point.seconds = table.seconds_after(static_cast<double>(point.step));
  return result;
}

}  // namespace gossamer::sweep
