// Makes a peer that has joined an elastic run leave its training loop together with the earlier members.
//
// A program may leave its loop at any time, typically because of the result of a collective. A peer that has
// joined late may miss that collective, or lack the history that the decision depends on, such as the best
// loss so far. It therefore follows a "guide", which is a peer that was a member before it, and watches
// that peer's record in the ProgressTable. That answers three questions:
//
//   - May the peer begin the next iteration? Before its first one, and after each collective, it waits until
//     the guide has begun that iteration. If the guide has left its loop instead, so does this peer.
//   - May it run an iteration alone, as its dry run (recovery.h)? Only if the program makes no collective
//     call in that iteration. The peer is not yet a member, so the result of such a call would cover this
//     peer alone.
//   - May it finish before it has begun an iteration? Not if the members train on, and expect it in their
//     collectives.
//
// A guide never waits for its followers, and was admitted before them, so these waits cannot form a cycle.
// Each process of a node follows its counterpart. With fixed membership, this class does nothing.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>

#include "runtime/coordination/progress/progress_table.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class JobProgress;
class LifeCycle;
class LocalModel;
class RunConnection;

namespace wire {
class TrainingStateHeader;
}

class LoopFollower {
 public:
  // The references must outlive this object.
  LoopFollower(WorkerEnv env, const LifeCycle& life, const RunConnection& connection, const LocalModel& model,
               JobProgress& progress)
      : env_(env), life_(life), connection_(connection), model_(model), progress_(progress) {}

  // For a training loop that may end early. All peers must make these calls at the same places.

  // Call before each iteration, after Worker::between_steps() and the collectives that follow the previous
  // step. Returns false if the members have left their loop, in which case the caller must do so too. Errors:
  // finished if the caller keeps beginning new loops after the members have finished; those of the session.
  Result<bool> confirm_iteration();
  // The same for a loop over epochs. Call it before the program's code for the beginning of each epoch.
  Result<bool> confirm_epoch();
  // Call before each collective of the program itself. `ends_epoch` says that it is a part of the code that
  // follows the last iteration of an epoch.
  void note_collective(bool ends_epoch);
  // Whether the program is known to make such calls at the end of an epoch. A joining peer should then not
  // run that code for the epochs that it has missed.
  bool epochs_end_with_collectives() const { return epochs_end_with_collectives_; }

  // For the Worker and its parts.

  // Call for each new session, before it starts.
  void session_opened() { current_ = SessionState(); }
  // Call after each successful ExchangeSession::start().
  Result<> session_started();
  // These transfer what is known about the program from a member to a joining peer.
  void save(wire::TrainingStateHeader& header) const;
  void load(const wire::TrainingStateHeader& header);

  // Returns the step of an iteration without collectives: the first after the received state, or else the
  // second. May block until the donor has completed it. REQUIRES: this peer is in its dry run, as for the
  // next two methods.
  Result<std::optional<std::uint64_t>> find_iteration_for_dry_run();
  // The step of the job that the donor has reached, if it is known.
  std::optional<std::uint64_t> donor_step() const;
  // Whether the donor's program has made a collective call since the step of the received state.
  bool has_missed_collective() const;

  // Call when the program has ended its training. Errors: timed_out if it has done so alone; see above.
  Result<> finish();

 private:
  // What this peer knows in its current session.
  struct SessionState {
    std::optional<std::uint64_t> since;           // the step of its first state or its dry run
    std::optional<CallId> call_before_iteration;  // empty until it has begun an iteration as a member
  };

  enum class Unit { iteration, epoch };
  enum class Verdict { members_continue, loop_ended, members_finished, no_guide };

  Result<bool> confirm(Unit unit);
  bool needs_guide() const;
  Result<Verdict> wait_for_verdict(Unit unit);
  Result<std::optional<Verdict>> find_verdict(Unit unit);
  Result<> wait(const std::function<Result<bool>()>& done, std::optional<Time> deadline = {});
  Result<bool> wait_for_donors_iteration(Time deadline);
  Result<> follow(PeerId guide) const;
  std::optional<PeerProgress> donor_status() const;
  Result<> mark_finished();

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  const LocalModel& model_;
  JobProgress& progress_;

  SessionState current_;
  bool makes_collectives_ = false;  // the program has made one since the run's first iteration began
  bool epochs_end_with_collectives_ = false;
  bool may_finish_ = false;                 // the program has left its loop, and not because it was alone
  std::optional<std::uint64_t> iteration_;  // the step of the latest one
  int refusals_ = 0;                        // since the members have finished
};

}  // namespace gossamer
