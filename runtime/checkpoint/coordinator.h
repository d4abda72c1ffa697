// Decides with the other peers when to save a checkpoint and when to stop, and then saves it.
//
// Each process has one CheckpointCoordinator for each session. It applies the checkpoint schedule and stop
// requests, uses the SafepointDriver to agree on a step, and hands the written file to a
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
#include <future>
#include <set>

#include "runtime/checkpoint/committer.h"
#include "runtime/config/run_config.h"
#include "runtime/coordination/safepoint_driver.h"
#include "runtime/session/session.h"
#include "runtime/storage/member_list.h"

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

  // How a member of an elastic run exits.
  struct Exit {
    bool run_finished = false;
    bool is_saved = false;           // this peer has committed a checkpoint of its last step
    std::set<PeerId> stopping = {};  // members that are about to stop, even if they have not announced a step
  };

  // The references must outlive this object.
  CheckpointCoordinator(const RunConfig& config, ExchangeSession& session, SafepointDriver& safepoints,
                        const LocalGroup& node, const Clock& clock, Log& log);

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

  // ---- Stopping.

  // Requests a final checkpoint, after which all peers stop or, in an elastic run, only this one.
  void request_stop();
  // Whether the final checkpoint has been started.
  bool stopping() const { return stopping_; }
  // Whether the training loop should end now.
  bool should_stop() const { return stopping_ && (elastic_ || !committer_.busy()); }
  // Begins the grace period, timeouts.stop, at `requested_at`, unless it has begun. It applies even if there
  // is no final checkpoint.
  void begin_grace_period(Time requested_at);
  // Call while the session waits. Fails with Errc::interrupted once half of the grace period has passed, and
  // a quarter of it was spent waiting for other peers, or once one of them has called announce_stop_alone().
  // The owner must then save without communication.
  Result<> check_stop_deadline();
  // Whether this peer has to save alone, because it has given up waiting, or another peer has said that it
  // has. Reads those announcements.
  bool stops_alone();
  // Whether half of the grace period has passed.
  bool is_stop_overdue() const;
  // Tells the other peers of a fixed run that this one is about to leave because of a stop request.
  void announce_stop_alone();
  // Replaces should_checkpoint() if the membership is fixed and a framework writes the checkpoints. After any
  // peer has passed `requested`, it returns true on all peers at the same step. Node-collective.
  Result<bool> agree_to_stop(bool requested);
  // Whether agree_to_stop() is in use.
  bool stops_only() const { return stops_only_; }

  // ---- Elastic membership: the list on disk that tells a restart whose checkpoints it needs
  // (member_list.h). `attempt` identifies this start of the job.

  // Returns the current members, and those of their processes that have called write_process_file().
  MemberList list_members(std::uint64_t attempt) const;
  // Updates this peer's list in `root` in the background, if the members have changed.
  // REQUIRES: this process has called write_process_file() there.
  void record_members(const std::string& root, std::uint64_t attempt);
  // Removes this peer and the other exiting members from the list, and waits until it is on disk.
  void record_exit(const Exit& exit);

 private:
  // The schedule.
  bool is_idle_aggregator() const;
  bool take_interval();
  bool ends_step_interval(std::uint64_t step);
  bool is_save_overdue(std::uint64_t step) const;

  // Stopping.
  bool is_agreement_overdue() const;
  bool is_delayed_by_peers(const SessionStats& stats) const;
  Result<> stop_alone();
  bool is_committed(const std::string& root, const Manifest& manifest) const;

  // Fixed membership.
  bool uses_cuts() const { return asynchronous_ && !stops_only_; }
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
  bool receive_process_files();
  void write_members();
  SavingPeer saving_peer() const { return {session_.group().rank(), node_.size}; }
  bool shares_disk_with_lower_rank(const std::string& root);
  std::optional<SavingPeer> only_peer_in(const std::string& root);

  Result<> submit(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write);

  ExchangeSession& session_;
  SafepointDriver& safepoints_;
  const LocalGroup& node_;
  const Clock& clock_;
  Log& log_;
  const bool elastic_;
  const bool asynchronous_;
  const bool simulated_;
  const CheckpointOptions& schedule_;
  const Duration stall_;
  const Duration stop_timeout_;
  const std::size_t regular_peers_;  // the ranks from here on are spare ones
  CheckpointCommitter committer_;

  // The schedule.
  std::uint64_t first_step_ = 0;
  std::uint64_t highest_step_ = 0;  // the highest step for which a decision has been made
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

  // Stopping.
  bool stop_requested_ = false;
  std::optional<Time> grace_period_start_;
  Duration stop_delay_{};    // for how long other peers have delayed this one since then
  Duration counted_wait_{};  // SessionStats::waited when that was last updated
  bool stops_alone_ = false;
  bool stop_announced_ = false;  // by this peer or another
  // The root and the manifest of an emergency checkpoint that lacks the files of other processes.
  std::optional<std::pair<std::string, Manifest>> incomplete_;
  bool stop_agreed_ = false;  // the next checkpoint is the final one
  bool stopping_ = false;
  bool stops_only_ = false;

  // The member list.
  std::string member_list_root_;  // empty until record_members() is called
  MemberList member_list_;
  std::set<std::string> on_disk_;  // the processes that are known to have written their process file
  std::future<void> writing_members_;
  std::optional<PeerId> disk_partner_;  // what shares_disk_with_lower_rank() has last found
};

}  // namespace gossamer
