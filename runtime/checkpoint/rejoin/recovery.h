// Keeps a process in an elastic run, in which peers may fail and join while the others train.
//
//   - Rejoining. A process that the others have evicted, or whose model has diverged (a "bad update"), closes
//     its session, opens a new one, and receives the training state of a member. If no member is left, the
//     waiting processes form the run again from the state of the most advanced one.
//       After a short absence from gossip, an evicted process keeps its model and its optimizer's state, and
//     receives only an "outline": the state without the model and other large tensors.
//   - State transfer. The session sends and receives that state through this class, which is its ModelState.
//   - The dry run. A new process may need minutes to compile its model and find its data, and the members
//     should not wait for that. It therefore runs its setup and one iteration without any exchange, and is
//     admitted only then. An iteration with a collective cannot be run alone (loop_follower.h), so the dry
//     run then ends before it.
//       On a slow link, the process first receives only an outline. The one complete state follows the dry
//       run, and replaces its result. On a fast link, a discarded step would cost more than the transfer. The
//       complete state comes first,
//     and the update is kept, like that of a local step, unless the model has become too stale by then.
//   - Pausing while the run has fewer than membership.min_peers members.
//
// The Worker passes the results of its operations through repair(). If several processes form a member, all
// of them make the same calls, and they recover together. Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <optional>

#include "runtime/coordination/worker_env.h"
#include "runtime/session/session.h"
#include "runtime/storage/member_list.h"

namespace gossamer {

class CheckpointLoader;
class CheckpointSaver;
class JobProgress;
class LifeCycle;
class LocalModel;
class LoopFollower;
class Reporter;
class RunConnection;
class RunIdentity;
struct StateDict;

namespace wire {
class TrainingStateHeader;
}

class Recovery final : public ModelState {
 public:
  struct Options {
    // See WorkerOptions.
    bool starts_with_dry_run = false;
    bool has_slow_first_step = true;
    // The two stages of the process's start-up, which rejoining repeats.
    std::function<Result<>()> connect;  // opens a session
    std::function<Result<>()> start;    // starts it, which fetches a member's state
  };

  // The references must outlive this object.
  Recovery(WorkerEnv env, Options options, LifeCycle& life, RunConnection& connection, LocalModel& model,
           JobProgress& progress, Reporter& reporter, RunIdentity& identity, CheckpointSaver& saver,
           CheckpointLoader& loader, LoopFollower& follower);

  // Whether rejoin() can repair `error`.
  bool can_rejoin(const Error& error) const;
  // Blocks for up to timeouts.rejoin until this process is a member again. Errors: peer_gone if too few peers
  // return; finished if the run has ended meanwhile; diverged if a bad update cannot be repaired.
  Result<> rejoin(Error cause);
  // Returns `status`, or the result of rejoining if that can repair it.
  Result<> repair(Result<> status);
  // Like repair(), but only the model is replaced at once. The rest of the received state waits for
  // LocalModel::load_pending_state().
  Result<> repair_during_step(Result<> status);
  // How often this process has rejoined or ended a dry run. Both may replace its model.
  std::uint64_t rejoins() const { return rejoins_; }

  // Leaves the run because of `cause`, and closes the session, if there is one.
  void disconnect(const Error& cause);
  // Starts the session, which gives a joining peer the state of a member.
  Result<> start_session();
  // Call at each step boundary of a dry run. Returns whether it goes on. May wait for the donor.
  Result<bool> continues_dry_run();
  // See Worker::set_seeking_data().
  void set_seeking_data(bool seeking) { is_seeking_data_ = seeking; }
  // Makes a process that is in its dry run a member. Call it after that iteration, and before finishing.
  Result<> end_dry_run();
  // Call with the result of each step's exchange of the model.
  void exchanged(const Result<>& status);
  // Call between steps. Blocks while the run has too few members. Errors: peer_gone after timeouts.rejoin.
  Result<> require_min_peers();

  // ModelState.
  Vector model() override;
  std::uint64_t step() const override;
  void set_step(std::uint64_t step) override;
  Result<> adopt(Reader& from, const SpillBuffer& buffer) override;
  bool wants_dry_run() const override;
  Part wanted_part() const override;
  std::optional<Kept> kept() const override { return kept_; }
  Part offered_part(Part wanted, const std::optional<Kept>& kept) const override;
  Result<> save_part(Part part, Writer& to) override;

 private:
  // What this process keeps of a failed session, in case it has to form the run again.
  struct FormerSession {
    PeerId rank = 0;
    FormerRun run;
    MemberList members;
    Writer algorithm_state;
  };

  // When the job had reached a step.
  struct TimedStep {
    Time time;
    std::uint64_t step = 0;
  };

  Result<> report_bad_update(const Error& cause);
  Duration next_rejoin_delay();
  FormerSession leave_failed_session(const Error& cause, FormerRun run);
  Result<> reconnect_until_timeout(FormerSession former);
  Result<> reconnect(const FormerSession& former);
  Result<> form_run_again(std::span<const std::byte> algorithm_state);

  void time_gossip_step();
  double steps_per_second() const;
  std::uint64_t max_staleness() const;
  Result<> agree_on_kept_state();
  bool accepts(const Kept& kept) const;

  bool model_is_stale() const;
  Part missing_part() const;
  Result<Part> agree_on_missing_part();
  bool is_taking_steps() const;
  void describe_progress(Part part, wire::TrainingStateHeader& header) const;
  Result<> write_state(Part part, StateDict state, Writer& to);

  bool has_min_peers() const;
  bool has_reached_pause() const;
  Result<bool> node_pauses() const;
  Result<> wait_for_min_peers();

  const WorkerEnv env_;
  const Options options_;
  LifeCycle& life_;
  RunConnection& connection_;
  LocalModel& model_;
  JobProgress& progress_;
  Reporter& reporter_;
  RunIdentity& identity_;
  CheckpointSaver& saver_;
  CheckpointLoader& loader_;
  LoopFollower& follower_;

  Time state_requested_;
  Time state_received_;
  bool is_seeking_data_ = false;
  bool iterates_alone_ = false;  // the dry run is known to include an iteration
  bool has_outline_ = false;     // the last state that this process has received was only for a dry run
  Part missing_part_ = Part::everything;  // differs only after a dry run in this session
  std::optional<Kept> kept_;              // only while this process is rejoining
  std::deque<TimedStep> recent_steps_;    // of gossip, in this session

  bool needs_dry_run_;                  // until this process has run its first iteration
  bool is_training_ = false;            // from the first step of this session to Worker::finish()
  bool defers_state_ = false;           // set during repair_during_step()
  bool exchange_failed_ = false;        // in the current step, which has therefore not been counted
  std::optional<Time> pause_deadline_;  // set while the run is below membership.min_peers
  std::uint64_t rejoins_ = 0;
  std::optional<Time> rejoined_at_;  // after the last eviction
  Duration rejoin_delay_{};
  std::uint32_t recoveries_ = 0;  // from bad updates in close succession
  std::uint32_t steps_since_recovery_ = 0;
};

}  // namespace gossamer
