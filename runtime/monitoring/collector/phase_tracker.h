// Derives the phase of a peer, such as training or saving, from what it is doing. The status line shows the
// phase, and the Accountant charges the time to a matching use.
//
// Not thread-safe.
#pragma once

#include <optional>

#include "runtime/monitoring/collector/attached_session.h"
#include "runtime/monitoring/collector/status_publisher.h"

namespace gossamer {

class PhaseTracker {
 public:
  // The references must outlive this object.
  PhaseTracker(const RunConfig& run, const AttachedSession& session, const TrainingCounters& counters,
               Accountant& accountant, const IntervalMetrics& intervals, ProgressTracker& progress,
               StatusPublisher& status);

  // Sets the phase that the peer is in unless it is loading, saving or evaluating, and calls update().
  // `stage` is starting, joining, training or finishing.
  void enter(RunPhase stage);

  // Publishes the phase if it has changed. Call it after each step, and when an evaluation begins or ends.
  void update();

  // While it exists, the peer is shown in `phase`, and others that wait for it do not count as stalled. It is
  // needed only for `loading` and `saving`. Do not hold the engine's lock.
  class Scope {
   public:
    Scope(PhaseTracker& tracker, RunPhase phase);
    ~Scope();
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    PhaseTracker& tracker_;
    const std::optional<RunPhase> outer_;
  };

 private:
  RunPhase current_phase() const;
  TimeUse current_time_use() const;

  const RunConfig& run_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  Accountant& accountant_;
  const IntervalMetrics& intervals_;
  ProgressTracker& progress_;
  StatusPublisher& status_;

  RunPhase stage_ = RunPhase::starting;
  std::optional<RunPhase> scoped_phase_;  // see Scope
  bool has_been_member_ = false;
};

}  // namespace gossamer
