// Decides with the other peers when to save a checkpoint and when to stop, and then saves it.
//
// Each process has one CheckpointCoordinator for each session. It applies the checkpoint schedule and the
// StopState, uses the SafepointDriver to agree on a step, and hands the written file to a
// CheckpointCommitter, which completes the checkpoint in the background. After every step, the owner calls:
//
//   poll_group();
//   if (should_checkpoint(step) && (!needs_cut() || try_cut(...))) save(...);
//   if (should_stop()) leave the training loop;
//
// There are two kinds of checkpoints:
//   - A *common* checkpoint has the files of all peers, and allows an exact resume. It needs fixed
//     membership. Synchronous peers save after the same step. Asynchronous peers save a consistent cut: each
//     is at its own step, but no model exchange is in flight. They try again if a peer does not respond.
//   - An *independent* checkpoint is committed by one peer alone, so no failure can block or invalidate it.
//     It lacks the state of the gossip algorithm. Fixed members fall back on it once a peer has finished or
//     failed, or a cut is long overdue. Elastic runs use no other kind.
//
// In an elastic run, the metrics aggregator (on its timer) and stopping peers ask all members to save after
// their next step. A stopping peer takes no further step, and leaves as soon as the others have completed its
// last one. A peer whose slow save blocks the others leaves the run, and rejoins later.
//
// A peer may consist of several processes, called a node. Local rank 0 decides for them, and all must call
// the methods that are marked "node-collective" in the same order.
//
// Call all methods on the training thread. Those that return a Result fail if the session does, and with
// Errc::corrupt after a malformed message.
#pragma once

#include <functional>

#include "runtime/checkpoint/checkpoint_interval.h"
#include "runtime/checkpoint/committer.h"
#include "runtime/config/run_config.h"
#include "runtime/coordination/safepoint_driver.h"
#include "runtime/coordination/stop_state.h"
#include "runtime/session/session.h"

namespace gossamer {

class CheckpointCoordinator {
 public:
  // Writes the state of this process to its file.
  using WriteState = std::function<Result<>(StateFileWriter&)>;

  // The work that the owner does for try_cut(). Neither function is collective.
  struct Cut {
    // Completes this peer's pending exchanges. Returns false if `deadline` comes first.
    std::function<Result<bool>(Time deadline)> settle;
    // Takes a snapshot of the algorithm state. Called while no peer has an exchange in flight.
    std::function<Result<>()> capture;
  };

  // The references must outlive this object.
  CheckpointCoordinator(const RunConfig& config, ExchangeSession& session, SafepointDriver& safepoints,
                        StopState& stop, const LocalGroup& node, const Clock& clock, Log& log);

  // ---- Life cycle.

  // Makes every call wait for the disk activity that it starts, so that simulations are deterministic.
  void make_synchronous() { committer_.make_synchronous(); }
  // Call when training starts or resumes at `step`.
  Result<> start(std::uint64_t step);
  // Handles pending messages without blocking. Call it while the session waits.
  Result<> poll();
  // Advances the commit in progress. Call it after every step. Node-collective.
  Result<> poll_group();
  // Call after the last step. The other peers then save without this one.
  Result<> finish();

  // ---- Saving. `root` is the checkpoint directory, `keep` the number of checkpoints to retain, and
  // `manifest` describes the run at this peer's current step.

  // Returns whether to save now, after `step` steps. Waits for other peers only if one has requested a
  // checkpoint or a stop. `ends_loop` says that the loop has reached its total. Node-collective. Errors:
  // interrupted, as in check_stop_deadline().
  Result<bool> should_checkpoint(std::uint64_t step, bool ends_loop = false);
  // Whether that checkpoint, or the final one, is independent although the membership is fixed.
  bool saves_alone() const { return alone_; }
  // Whether that checkpoint must be prepared with try_cut(). save() then waits for no other peer.
  bool needs_cut() const { return needs_cut_; }
  // Returns false if a peer has not responded in time, in which case should_checkpoint() will ask again.
  // Otherwise, call save() with the same `root`. Node-collective.
  Result<bool> try_cut(const std::string& root, std::uint64_t step, const Cut& cut);
  // Waits for the previous checkpoint, calls `write`, and starts the commit. Disk errors appear later, in
  // status(). Node-collective, and all peers must call it for a common checkpoint.
  // Errors: invalid_argument if synchronous peers are at different steps.
  Result<> save(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write);
  // Call after an automatic checkpoint, with the time at which this process began to work on it. Adapts the
  // interval. Node-collective.
  Result<> end_stall(Time began);
  // Saves this peer's state without communication, after a failure. `kind` describes the checkpoint in the
  // log. Returns whether a checkpoint of that state is committed.
  bool save_emergency(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write,
                      std::string_view kind = "an emergency");
  // Call if save_emergency() has returned false. Waits for timeouts.stop at most until the other processes
  // of the node have written their files too, and returns whether that has completed the checkpoint.
  bool wait_for_emergency_files() const;

  // Blocks until the last checkpoint is committed or has failed. Node-collective. A stopping peer of an
  // elastic run may call this after it has left the session.
  Result<CheckpointStatus> wait();
  // Like wait(), but waits at most `timeout` for the other peers, and only logs failures.
  void drain(Duration timeout);
  // The step of the last checkpoint, and its error if it has failed.
  const CheckpointStatus& status() const { return committer_.status(); }
  // `callback` receives the outcome of each checkpoint, on the training thread.
  void on_complete(std::function<void(const CheckpointStatus&)> callback) {
    committer_.on_complete(std::move(callback));
  }

  // ---- Stopping. These methods advance the StopState.

  // Asks for a final checkpoint, after which all peers stop or, in an elastic run, only this one.
  void propose_stop();
  // Whether the training loop should end now.
  bool should_stop() const { return stop_.has_final_checkpoint() && (elastic_ || !committer_.busy()); }
  // Call while the session waits. Fails with Errc::interrupted if the stop is, or now enters, the phase
  // `alone`. The owner must then save without communication.
  Result<> check_stop_deadline();
  // Replaces should_checkpoint() if the membership is fixed and the Saver is a framework. After any peer has
  // called propose_stop(), it returns true on all peers at the same step. Node-collective.
  Result<bool> agree_to_stop();

 private:
  // The schedule.
  bool is_idle_aggregator() const;
  Result<> receive_stalls();
  bool take_interval();
  bool ends_step_interval(std::uint64_t step);
  bool is_save_overdue(std::uint64_t step) const;

  // Stopping.
  bool framework_saves() const { return stop_.saver() == Saver::framework; }
  bool is_agreement_overdue() const;
  bool is_delayed_by_peers(const SessionStats& stats) const;
  Result<> stop_alone();
  bool is_committed(const std::string& root, const Manifest& manifest) const;

  // Fixed membership.
  bool uses_cuts() const { return asynchronous_ && !framework_saves(); }
  Result<bool> decide_fixed(std::uint64_t step, bool ends_loop);
  Result<BoundaryDecision> negotiate(std::uint64_t step, bool ends_loop);
  void give_up_if_unconfirmed(std::uint64_t step);
  std::uint64_t propose_sequence(const std::string& root) const;
  Result<std::uint64_t> agree_on_checkpoint(const std::string& root, std::uint64_t step);
  Result<std::optional<std::uint64_t>> complete_phase(PeerStatus::Place place, bool ready,
                                                      std::uint64_t proposal);

  // Elastic membership.
  Result<bool> decide_elastic(std::uint64_t step);
  Result<> wait_for_release();
  Result<CheckpointStatus> wait_alone();
  Result<CheckpointStatus> wait_within_node();
  void list_training_members(Manifest& manifest);
  SavingPeer saving_peer() const { return {session_.group().rank(), node_.size}; }
  bool shares_disk_with_lower_rank(const std::string& root);
  std::optional<SavingPeer> only_peer_in(const std::string& root);

  Result<> submit(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write);

  ExchangeSession& session_;
  SafepointDriver& safepoints_;
  StopState& stop_;
  const LocalGroup& node_;
  const Clock& clock_;
  Log& log_;
  const bool elastic_;
  const bool asynchronous_;
  const bool simulated_;
  const CheckpointOptions& schedule_;
  const Duration stall_;
  const Duration stop_timeout_;
  CheckpointCommitter committer_;

  // The schedule.
  std::uint64_t first_step_ = 0;
  std::uint64_t highest_step_ = 0;  // the highest step for which a decision has been made
  CheckpointInterval interval_{schedule_};
  Duration logged_interval_ = schedule_.every;
  Time interval_start_;

  // The last checkpoint, or else the start of training.
  Time saved_at_;
  std::uint64_t saved_step_ = 0;
  bool saved_alone_ = false;
  std::optional<Time> give_up_at_;  // set if it is still unconfirmed when the next one is overdue
  // The Manifest::sequence of the last common checkpoint, which may be committed only on other disks.
  std::uint64_t sequence_ = 0;

  // The upcoming checkpoint.
  bool alone_ = false;
  bool needs_cut_ = false;
  std::optional<std::uint64_t> cut_step_;      // the step on which try_cut() has agreed
  std::optional<std::uint64_t> requested_at_;  // elastic: the step of the peer that asked for it
  bool writing_ = false;                       // save() is writing the state

  // The root and the manifest of an emergency checkpoint that lacks the files of other processes.
  std::optional<std::pair<std::string, Manifest>> incomplete_;
  std::optional<PeerId> disk_partner_;  // what shares_disk_with_lower_rank() has last found
};

}  // namespace gossamer
