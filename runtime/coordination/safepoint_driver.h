// Connects a session's SafepointCoordinator (safepoint_coordinator.h) to the other peers.
//
// A safepoint is a point between two steps at which all peers pause. The CheckpointCoordinator uses them to
// save and to stop, the Evaluator to begin an evaluation, and TrainingLoops to end a loop. These share one
// negotiation, because a peer that waits for one of them must not block a peer that waits for another.
//
// Obtain it from RunConnection::safepoints(). Only answer() may run on the background thread. Errors: corrupt
// after a malformed message; those of the session.
#pragma once

#include <atomic>
#include <cstdint>
#include <optional>
#include <vector>

#include "runtime/config/run_config.h"
#include "runtime/coordination/safepoint_coordinator.h"
#include "runtime/group/group.h"

namespace gossamer {

class SafepointDriver final : public Protocol {
 public:
  // With fixed membership, the other peers are asked to stop as soon as `stop` is set, even during a step.
  // The references must outlive this object.
  SafepointDriver(const RunConfig& config, Group& group, const Clock& clock, const std::atomic<bool>& stop);

  Result<> answer() override;
  Result<> poll() override;

  // Declares that this peer takes no further step, so that the others save without it. Normally they learn
  // that in their next negotiation. With `announces`, they are told at once.
  Result<> finish(bool announces);
  // Whether this peer has called finish() after it has passed a step boundary.
  bool has_finished_loop() const;
  // Whether another peer has announced its finish().
  bool any_peer_finished();

  // ---- Fixed membership: saving and stopping.

  // Asks all peers for a safepoint. `reasons` are bits of PeerStatus::wants.
  void request(std::uint8_t reasons);
  // Call after each step. Blocks only if a peer has made a request. With `uses_cuts`, the peers pause at
  // their own steps, and otherwise at a common one.
  Result<BoundaryDecision> wait_at_boundary(bool uses_cuts);
  // Blocks until all peers have completed the phase `place` of a cut, or the attempt has failed. It fails
  // unless all of them are `ready`.
  Result<BoundaryDecision> complete_phase(PeerStatus::Place place, bool ready, std::uint64_t proposal);
  // See timeout(), postponed() and take_missed() of SafepointCoordinator.
  Duration cut_timeout() const;
  bool is_cut_postponed() const;
  std::optional<std::uint64_t> take_missed_cut();

  // ---- Fixed membership: whether all peers reach the same point, so that a collective there cannot hang.

  // Call when a training loop has ended at `step`. Blocks until it is known whether those of all peers do.
  Result<bool> all_loops_end_at(std::uint64_t step);
  // Declares that no loop of this peer will end before `step`, which releases peers that ended earlier.
  void advance_to(std::uint64_t step);
  // Blocks, and returns true once all peers have called it, or false once a peer has called retire().
  Result<bool> all_evaluate();
  // Declares that this peer will not call all_evaluate() again.
  Result<> retire();

  // ---- Elastic membership, in which peers announce their requests, and nobody waits for a decision.

  // Call after each step. Announces `wants` to the other peers, unless it is 0.
  Result<> pass_boundary(std::uint64_t step, std::uint8_t wants);
  // Returns the steps of the requests that other peers have announced since the last call.
  std::vector<std::uint64_t> take_requests();
  // Call before and after writing a checkpoint. This peer leaves the run if that blocks the others for long.
  void set_saving(bool saving);
  // Whether every other member has completed this peer's last step, or does not need it to.
  bool members_have_caught_up();
  // The last announcement of `peer`.
  PeerStatus heard_from(PeerId peer);
  // A rank that has exited may rejoin, and must not inherit the announcements of its previous process.
  void forget_former_members();

 private:
  Result<> receive_messages();
  Result<BoundaryDecision> wait_at(PeerStatus::Place place, bool uses_cuts);
  void withdraw_if_blocking();

  const RunConfig& config_;
  Group& group_;
  const Clock& clock_;
  const std::atomic<bool>& stop_;
  const bool elastic_;
  const bool asynchronous_;

  // Guarded by Group::exclude_background().
  SafepointCoordinator safepoints_;
  bool has_requested_stop_ = false;   // both threads may report the same stop
  std::optional<Time> slow_save_at_;  // when to announce that the save is still in progress
};

}  // namespace gossamer
