// Decides with the other peers when to save a checkpoint and when to stop.
//
// With fixed membership, all peers save after the same step; asynchronous peers save at their own steps,
// while no exchange is in flight, and try again later if one of them does not respond. Once a peer has
// finished or failed, the others save on their own, without the algorithm state. So do asynchronous peers
// whose common checkpoint is overdue, whether they have failed to gather or to commit it.
//
// In an elastic run, each peer commits its own file, so that no failure can
// block or invalidate a checkpoint. The metrics aggregator and stopping peers ask all members to save after
// their next step. A stopping peer takes no further step, and leaves as soon as the others have completed
// its last one. A peer whose save keeps the others waiting leaves the run, and rejoins later. Not
// thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <future>
#include <set>

#include "runtime/checkpoint/committer.h"
#include "runtime/checkpoint/member_list.h"
#include "runtime/checkpoint/safepoint_coordinator.h"
#include "runtime/config/run_config.h"
#include "runtime/session/session.h"

namespace gossamer {

class CheckpointCoordinator {
 public:
  using WriteState = std::function<Result<>(StateFileWriter&)>;

  // The references must outlive this object.
  CheckpointCoordinator(const RunConfig& config, ExchangeSession& session, const LocalGroup& group,
                        const Clock& clock, Log& log);
  ~CheckpointCoordinator();

  // Call before ExchangeSession::start(). Lets the session's background thread answer the census, and open
  // one as soon as `stop` is set. That flag must outlive this object.
  void answer_in_background(const std::atomic<bool>& stop);
  // Call when training starts or resumes at `step`.
  Result<> start(std::uint64_t step);
  // Call after the last step. The other peers then save without this one.
  Result<> finish();
  // Declares that no loop of this peer will end before `step`.
  void advance_to(std::uint64_t step);
  // Fixed membership: returns whether the loops of all peers end at `step`, as that of this peer has.
  Result<bool> all_loops_end_at(std::uint64_t step);
  // Fixed membership: returns whether all peers come to this evaluation, or one has called retire() instead.
  Result<bool> all_evaluate();
  Result<> retire();

  // See the Worker methods that wrap these. `manifest` describes the run at this peer's current step.
  Result<bool> should_checkpoint(std::uint64_t step);
  Result<> save(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write);
  // A stopping peer of an elastic run may call this after it has left the session.
  Result<CheckpointStatus> wait();
  // Like wait(), but waits at most `timeout` for the other peers, and only logs failures.
  void drain(Duration timeout);
  void request_stop();
  // Replaces should_checkpoint() in a fixed run that a framework saves. Returns true on all peers in the same
  // call, after one has passed `requested`.
  Result<bool> agree_to_stop(bool requested);
  bool stops_only() const { return stops_only_; }
  bool stopping() const { return stopping_; }
  // Whether the checkpoint that should_checkpoint() has asked for, or the final one, lacks a fixed member.
  bool saves_alone() const { return alone_; }
  // Whether that checkpoint must be prepared with try_cut(). save() then waits for no other peer.
  bool needs_cut() const { return needs_cut_; }
  // The parts of try_cut() that use the session. Neither is collective.
  struct Cut {
    std::function<Result<bool>(Time deadline)> settle;  // see AlgorithmState::settle()
    std::function<Result<>()> capture;                  // called while no peer has an exchange in flight
  };
  // Collective within the local group. Returns false if a peer has not responded in time, in which case
  // should_checkpoint() will ask again. `step` is this peer's, and `root` must then be passed to save().
  Result<bool> try_cut(const std::string& root, std::uint64_t step, const Cut& cut);
  // Call while the session waits during training. Fails with Errc::interrupted if other fixed members keep a
  // stop request from being served in time. save_emergency() must then be used.
  Result<> check_stop_deadline() const;
  bool should_stop() const { return stopping_ && (elastic_ || !committer_.busy()); }
  const CheckpointStatus& status() const { return committer_.status(); }
  void on_complete(std::function<void(const CheckpointStatus&)> callback) {
    committer_.on_complete(std::move(callback));
  }

  // Saves this peer's state without communication, after a failure. `kind` describes the checkpoint in the
  // log. Returns whether a checkpoint of that state is committed.
  bool save_emergency(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write,
                      std::string_view kind = "an emergency");

  // Returns the current members, and those of their processes that have left their file on a disk.
  MemberList list_members(std::uint64_t attempt) const;
  // Elastic runs: updates this peer's member list in `root` in the background, if that has changed.
  // REQUIRES: this process has left its file there.
  void record_members(const std::string& root, std::uint64_t attempt);
  // Removes this peer and the other exiting members from that list, and waits until it is on disk.
  void record_exit(bool run_finished);

  // Call poll() while the session waits, and poll_group() after every step.
  Result<> poll();
  Result<> poll_group();
  // See CheckpointCommitter::make_synchronous().
  void make_synchronous() { committer_.make_synchronous(); }

 private:
  bool is_idle_aggregator() const;
  bool take_interval();
  bool ends_step_interval(std::uint64_t step);
  bool uses_cuts() const { return asynchronous_ && !stops_only_; }
  void request(std::uint8_t reasons);
  Result<> poll_safepoints();
  Result<BoundaryDecision> wait_at(PeerStatus::Place place);
  void withdraw_if_blocking();
  PeerStatus heard_from(PeerId peer);
  void forget_former_members();
  bool has_absentee();
  bool is_stop_overdue() const;
  Result<> stop_alone() const;
  bool is_save_overdue(std::uint64_t step) const;
  void give_up_if_unconfirmed(std::uint64_t step);
  void list_training_members(Manifest& manifest);
  Result<BoundaryDecision> gather(std::uint64_t step);
  Result<bool> decide_fixed(std::uint64_t step);
  Result<bool> decide_elastic(std::uint64_t step);
  std::uint64_t propose_sequence(const std::string& root) const;
  Result<std::uint64_t> agree_on_checkpoint(const std::string& root, std::uint64_t step);
  Result<std::optional<std::uint64_t>> pass(PeerStatus::Place place, bool ready, std::uint64_t proposal);
  void set_saving(bool saving);
  Result<> submit(const std::string& root, std::uint32_t keep, Manifest manifest, const WriteState& write);
  Result<> wait_for_release();
  Result<CheckpointStatus> wait_alone();
  Result<CheckpointStatus> wait_within_node();
  void write_members();

  ExchangeSession& session_;
  const LocalGroup& group_;
  const Clock& clock_;
  Log& log_;
  const bool elastic_, asynchronous_, simulated_;
  const CheckpointOptions& schedule_;
  const Duration stall_, stop_timeout_, heartbeat_;
  const std::size_t min_peers_;
  CheckpointCommitter committer_;
  // The background thread uses these too, so they require Group::exclude_background().
  SafepointCoordinator safepoints_;
  Result<> safepoint_status_;
  bool safepoint_has_stop_ = false;
  std::optional<Time> slow_save_at_;  // elastic: when to announce that the save is still in progress
  std::shared_ptr<bool> answers_;     // cleared by the destructor, which the thread outlives

  std::uint64_t first_step_ = 0;
  std::uint64_t highest_step_ = 0;  // that a decision has seen
  Time interval_start_;
  Time saved_at_;  // the time and this peer's step of the last checkpoint, or of the start
  std::uint64_t saved_step_ = 0;
  bool saved_alone_ = false;
  std::optional<Time> give_up_at_;  // set once the last checkpoint is overdue and unconfirmed
  // The Manifest::sequence of the last common checkpoint. It may be committed where this peer cannot see it.
  std::uint64_t sequence_ = 0;
  Time stop_requested_at_;
  bool stop_requested_ = false;
  bool stops_only_ = false;  // agree_to_stop() is in use
  bool alone_ = false;
  bool needs_cut_ = false;
  Duration cut_timeout_{};
  std::optional<std::uint64_t> cut_step_;      // names the checkpoint that try_cut() has prepared
  bool writing_ = false;                       // all peers have arrived at the current checkpoint
  bool stop_agreed_ = false;                   // the next checkpoint is the final one
  bool stopping_ = false;                      // the final checkpoint has been started
  std::optional<std::uint64_t> requested_at_;  // elastic: the step of the peer that asked for a checkpoint
  std::string member_list_root_;               // empty until record_members() is called
  MemberList member_list_;
  std::set<std::string> on_disk_;  // the processes that are known to have left their file
  std::future<void> writing_members_;
};

}  // namespace gossamer
