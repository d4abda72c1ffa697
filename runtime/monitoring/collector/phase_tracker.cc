#include "runtime/monitoring/collector/phase_tracker.h"

#include <utility>

#include "runtime/config/composition.h"

namespace gossamer {

PhaseTracker::PhaseTracker(const RunConfig& run, const AttachedSession& session,
                           const TrainingCounters& counters, Accountant& accountant,
                           const IntervalMetrics& intervals, ProgressTracker& progress,
                           StatusPublisher& status)
    : run_(run),
      session_(session),
      counters_(counters),
      accountant_(accountant),
      intervals_(intervals),
      progress_(progress),
      status_(status) {}

void PhaseTracker::enter(RunPhase stage) {
  stage_ = stage;
  if (stage == RunPhase::training) has_been_member_ = true;
  update();
}

void PhaseTracker::update() {
  accountant_.spend_on(current_time_use());
  const RunPhase phase = current_phase();
  if (phase == progress_.phase()) return;
  progress_.set_phase(phase);
  status_.publish_now();
}

RunPhase PhaseTracker::current_phase() const {
  if (stage_ == RunPhase::joining) return stage_;
  if (scoped_phase_) return *scoped_phase_;
  if (counters_.evaluating()) return RunPhase::evaluating;
  if (stage_ == RunPhase::training && intervals_.step() < session_->schedule().exact_steps &&
      !is_elastic_all_reduce(run_))
    return RunPhase::exact_start;
  return stage_;
}

TimeUse PhaseTracker::current_time_use() const {
  if (stage_ == RunPhase::joining) return has_been_member_ ? TimeUse::absence : TimeUse::start;
  if (stage_ == RunPhase::starting || scoped_phase_ == RunPhase::loading) return TimeUse::start;
  if (counters_.evaluating()) return TimeUse::evaluation;
  return stage_ == RunPhase::finishing ? TimeUse::finish : TimeUse::waiting;
}

PhaseTracker::Scope::Scope(PhaseTracker& tracker, RunPhase phase)
    : tracker_(tracker), outer_(std::exchange(tracker.scoped_phase_, phase)) {
  tracker_.update();
}

PhaseTracker::Scope::~Scope() {
  tracker_.scoped_phase_ = outer_;
  tracker_.update();
}

}  // namespace gossamer
