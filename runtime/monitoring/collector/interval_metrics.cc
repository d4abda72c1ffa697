#include "runtime/monitoring/collector/interval_metrics.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "runtime/storage/worker_state.pb.h"

namespace gossamer {
namespace {

// A scalar that is logged in this many steps of an interval is averaged, which bounds the number of records.
constexpr std::uint64_t kMaxLoggedSteps = 32;

bool lacks_sketch(const messages::Record& record) {
  return !record.record.logged_only && record.sketch.empty();
}

}  // namespace

IntervalMetrics::IntervalMetrics(const Options& options, ReadCounters read_counters)
    : options_(options), read_counters_(std::move(read_counters)) {}

void IntervalMetrics::start(std::uint64_t step, std::uint64_t taken) {
  step_ = step;
  steps_taken_ = taken;
  closed_step_ = step;
  interval_start_.step = step;
  interval_start_.steps_taken = taken;
  record_start_ = interval_start_;
}

void IntervalMetrics::advance_to(std::uint64_t step) {
  if (step <= step_) return;  // a record stays open for as long as its step repeats
  close_record();
  step_ = step;
}

void IntervalMetrics::add_loss(double loss) {
  loss_sum_ += loss;
  ++loss_count_;
}

void IntervalMetrics::log(std::string_view name, double value) {
  ValuesByStep& values = scalars_[std::string(name)];
  if (values.size() > kMaxLoggedSteps) {  // the scalar will be averaged, so its step no longer matters
    values.rbegin()->second.push_back(value);
    return;
  }
  values[step_].push_back(value);
  if (options_.defer_records) remember_counters();
}

void IntervalMetrics::log_evaluation(std::string_view name, double value) {
  remember_counters();
  evaluations_[std::string(name)][step_].push_back(value);
}

void IntervalMetrics::add_evaluation_cost(std::string_view name, double cost) {
  remember_counters();
  std::vector<double>& total = evaluations_[std::string(name)][step_];
  total.resize(1);
  total.front() += cost;
}

// Only the end of the interval shows whether this step needs its own record, but its counters are gone by
// then.
void IntervalMetrics::remember_counters() {
  if (open_ || extra_records_.contains(step_)) return;
  if (std::optional<IntervalRecord> counters = read_counters_(step_))
    extra_records_[step_] = std::move(*counters);
}

std::uint64_t IntervalMetrics::interval_at(std::uint64_t step) const {
  if (options_.interval_steps > 0) return options_.interval_steps;

  // If the length of the run is unknown, the interval doubles whenever the step does.
  constexpr std::uint64_t kIntervalsPerDoubling = 32;
  if (options_.total_steps == 0)
    return std::max<std::uint64_t>(1, std::bit_floor(step) / kIntervalsPerDoubling);

  // Long runs start with shorter intervals to give early feedback.
  constexpr std::uint64_t kIntervalsPerRun = 100;
  constexpr std::uint64_t kFirstInterval = 10;
  constexpr std::uint64_t kFirstIntervalsPerDoubling = 8;
  const std::uint64_t regular = std::max<std::uint64_t>(1, options_.total_steps / kIntervalsPerRun);
  const std::uint64_t early = std::max(kFirstInterval, std::bit_floor(step) / kFirstIntervalsPerDoubling);
  return std::min(regular, early);
}

bool IntervalMetrics::due(std::uint64_t step) const {
  const std::uint64_t interval = interval_at(step);
  if (options_.asynchronous) return step / interval > interval_start_.step / interval;
  return step % interval == 0;
}

void IntervalMetrics::open_record(std::uint64_t step, double learning_rate) {
  IntervalRecord record = read_counters_(std::max(step, step_)).value();
  record.learning_rate = learning_rate;
  // A record that replaces another one covers that one's interval too.
  const bool replaces = record.step == interval_start_.step && record_start_.step < record.step;
  if (!replaces) record_start_ = interval_start_;
  const double duration = record.seconds - record_start_.seconds;
  const std::uint64_t samples = (steps_taken_ - record_start_.steps_taken) * options_.batch_size;
  if (duration > 0 && options_.batch_size > 0) record.samples_per_s = static_cast<double>(samples) / duration;

  interval_start_ = {.step = record.step, .steps_taken = steps_taken_, .seconds = record.seconds};
  open_ = messages::Record{std::move(record)};
  if (!options_.defer_records) close_record();
}

void IntervalMetrics::update_costs() {
  IntervalRecord* record = open_ ? &open_->record : nullptr;
  if (const auto extra = extra_records_.find(step_); !record && extra != extra_records_.end())
    record = &extra->second;
  if (!record) return;
  if (const std::optional<IntervalRecord> now = read_counters_(record->step)) {
    record->seconds = now->seconds;
    record->bytes_sent = now->bytes_sent;
    record->bytes_received = now->bytes_received;
  }
}

// Replaces the values of a scalar that was logged throughout the interval with one value at its last step.
void IntervalMetrics::average_if_frequent(std::string_view name, ValuesByStep& values) const {
  const std::uint64_t last_step = open_->record.step;
  auto first = values.begin();
  if (options_.defer_records) {
    first = values.upper_bound(closed_step_);  // a value from before the interval's first step stays separate
    const std::uint64_t length = last_step - closed_step_;
    const auto logged_steps = static_cast<std::uint64_t>(std::distance(first, values.end()));
    if (length <= 1 || logged_steps < std::min(length, kMaxLoggedSteps)) return;
  }

  double sum = 0;
  double count = 0;
  double latest = 0;
  for (auto entry = first; entry != values.end(); ++entry) {
    for (const double value : entry->second) {
      sum += value;
      ++count;
      latest = value;
    }
  }
  values.erase(first, values.end());
  // A test result describes one model, so a mean over several steps would have no meaning.
  const bool is_test_result = name == "test_loss" || name == "accuracy";
  values[last_step] = {is_test_result ? latest : sum / count};
}

// Adds each value to the extra record of its step, or else to the open record.
void IntervalMetrics::add_to_records(const std::string& name, const ValuesByStep& values) {
  for (const auto& [step, values_of_step] : values) {
    IntervalRecord* record = &open_->record;
    if (step < record->step && extra_records_.contains(step)) {
      record = &extra_records_.at(step);
      record->logged_only = true;
    }
    for (const double value : values_of_step) record->add(name, value);
  }
}

void IntervalMetrics::close_record() {
  if (!open_) return;
  if (loss_count_ > 0) open_->record.loss = loss_sum_ / static_cast<double>(loss_count_);
  for (auto& [name, values] : scalars_) {
    average_if_frequent(name, values);
    add_to_records(name, values);
  }
  for (const auto& [name, values] : evaluations_) add_to_records(name, values);

  for (auto& [step, record] : extra_records_)
    if (record.logged_only) closed_.push_back({std::move(record)});
  closed_step_ = open_->record.step;
  closed_.push_back(std::move(*open_));

  open_.reset();
  loss_sum_ = 0;
  loss_count_ = 0;
  scalars_.clear();
  evaluations_.clear();
  extra_records_.clear();
}

void IntervalMetrics::add_sketch(std::vector<double> sketch, messages::Observation observation) {
  const auto oldest = std::ranges::find_if(closed_, lacks_sketch);
  messages::Record& record = oldest != closed_.end() ? *oldest : open_.value();
  record.sketch = std::move(sketch);
  record.observation = observation;
}

std::vector<messages::Record> IntervalMetrics::take_ready() {
  std::vector<messages::Record> ready;
  while (!closed_.empty() && !lacks_sketch(closed_.front())) {
    ready.push_back(std::move(closed_.front()));
    closed_.pop_front();
  }
  return ready;
}

void IntervalMetrics::save(const StateWriter& to) const {
  stored::MetricsInterval interval;
  interval.set_step(interval_start_.step);
  interval.set_steps_taken(interval_start_.steps_taken);
  interval.set_seconds(interval_start_.seconds);
  interval.set_loss_sum(loss_sum_);
  interval.set_loss_count(loss_count_);
  to.message("interval", interval);
}

Result<> IntervalMetrics::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto interval, from.message<stored::MetricsInterval>("interval"));
  interval_start_.step = interval.step();
  // The checkpoint may come from another peer, which had taken more steps.
  interval_start_.steps_taken = std::min(interval.steps_taken(), steps_taken_);
  interval_start_.seconds = interval.seconds();
  record_start_ = interval_start_;
  loss_sum_ = interval.loss_sum();
  loss_count_ = interval.loss_count();
  return {};
}

}  // namespace gossamer
