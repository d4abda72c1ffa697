// Lets the peers of a run agree on a safepoint: a point between two training steps at which all of them
// pause, in order to save a checkpoint, stop, evaluate, or end a training loop.
//
// A barrier after every step would defeat the purpose of gossip, so peers are usually at different steps.
// Each peer has a SafepointCoordinator, which sends nothing until some peer needs a safepoint.
//
// With fixed membership, rank 0 then leads a *negotiation*:
//   1. A peer requests a checkpoint or a stop by sending its PeerStatus to rank 0.
//   2. Rank 0 sends all peers a BoundaryPlan, which says where to wait. From then on, each peer reports every
//      change of its status, and rank 0 revises the plan as needed.
//   3. When all peers have arrived, rank 0 sends a BoundaryDecision, which releases them.
// The plan names the next step boundary of the peer that is furthest ahead, and the others train until they
// get there. If they waited earlier, the leading peer could be stuck in a collective that needs them. A peer
// that does not reply never counts as arrived. Peers of asynchronous algorithms have no common step, and
// negotiate a consistent cut instead; see decide_cut().
//
// In an elastic run, any peer may fail, so none may wait for a leader. Peers only announce() their status.
//
// This class is a state machine without a thread, clock or socket. Its owner drives it after each step:
//
//   safepoints.own().place = PeerStatus::Place::at_boundary;
//   do {
//     safepoints.tick(now);
//     for (each incoming message) safepoints.receive(sender, bytes);
//     for (auto& [receiver, bytes] : safepoints.take_messages()) send(receiver, bytes);
//     decision = safepoints.try_leave();
//   } while (!decision);  // between attempts, sleep until a message arrives or deadline() passes
//   if (decision->reasons & PeerStatus::kSave) save_checkpoint();
//
// The owner should also exchange messages during a step, so that rank 0 learns the status of busy peers.
//
// Not thread-safe: calls from different threads need a common lock.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

// The progress of one peer, and what it requests from the others.
struct PeerStatus {
  // What the training thread is doing. A cut passes through the first four values in order.
  enum class Place : std::uint8_t {
    training,     // inside a step, or anywhere else in the user's program
    at_boundary,  // between two steps
    settled,      // in a cut: has completed the model exchanges that were in flight
    captured,     // in a cut: has taken a snapshot of its state
    saving,       // in an elastic run: is writing a checkpoint
    evaluating,   // waits for the others to begin a joint evaluation
    loop_ended,   // has left a training loop, and waits to learn whether all did so at the same step
    finished      // will take no further step
  };

  // The request bits in `wants`, and in the `reasons` of plans and decisions.
  static constexpr std::uint8_t kSave = 1;
  static constexpr std::uint8_t kStop = 2;

  Place place = Place::training;
  // The index of the step boundary that the peer is at or will reach next, counted from 0 by try_leave().
  // In an elastic run, the owner sets it to the peer's step.
  std::uint64_t next_boundary = 0;
  // No training loop of the peer ends before this step. At Place::loop_ended, the step at which one has.
  std::uint64_t earliest_end = 0;
  // The number of collective calls that the peer has begun. It reveals who is blocking whom.
  std::uint64_t collectives = 0;
  // Each phase of a cut returns the maximum of this field over all peers. The owner uses that to agree on
  // the checkpoint's step and sequence number.
  std::uint64_t proposal = 0;
  bool stalled = false;       // the peer has been blocked by others for longer than timeouts.stall
  bool retired = false;       // the peer takes part in no further evaluation
  bool asynchronous = false;  // the peer's steps are not aligned with those of the others
  bool advances = false;      // the peer has completed a step during the current attempt at a cut
  bool withdrawn = false;     // the peer has abandoned that attempt
  std::uint8_t wants = 0;     // pending requests; a decision clears the bits that it serves

  friend bool operator==(const PeerStatus&, const PeerStatus&) = default;
};

// The result of a negotiation. It releases the peers that wait at `place`.
struct BoundaryDecision {
  PeerStatus::Place place = PeerStatus::Place::at_boundary;
  std::uint64_t value = 0;   // at Place::loop_ended, the step of that end; in a cut, the largest proposal
  std::uint8_t reasons = 0;  // the requests to serve now: the union of the peers' `wants`
  bool common = false;       // all peers have arrived; otherwise, a collective call would hang

  friend bool operator==(const BoundaryDecision&, const BoundaryDecision&) = default;
};

// Rank 0's current instruction to all peers.
struct BoundaryPlan {
  // Synchronous peers wait at the boundary with this index. Asynchronous peers wait at their first boundary
  // after this many collective calls.
  std::uint64_t target = 0;
  std::optional<BoundaryDecision> decision = {};  // set if the negotiation is over

  // The remaining fields apply only to cuts.
  PeerStatus::Place awaited = PeerStatus::Place::training;  // the current phase
  std::uint64_t proposal = 0;                               // the largest proposal of the previous phase
  // Increases with each failed attempt. It is odd during an immediate retry, and the timeout doubles whenever
  // it reaches an even number.
  std::uint64_t failures = 0;
  std::uint8_t reasons = 0;  // the union of the peers' `wants`

  bool stops() const { return (reasons & PeerStatus::kStop) != 0; }
  friend bool operator==(const BoundaryPlan&, const BoundaryPlan&) = default;
};

// The latest status of each peer, by rank. A peer that has not replied has no value.
using PeerStatuses = std::span<const std::optional<PeerStatus>>;

// Rank 0's policy for synchronous peers: they meet at the first step boundary that none of them has passed.
// Also decides joint evaluations and the ends of loops. `target` is that of the previous plan, or 0.
BoundaryPlan decide_boundary(PeerStatuses statuses, std::uint64_t target);

// Rank 0's policy for asynchronous peers. Returns the successor of `plan`.
//
// These peers save a consistent cut: a set of states between which no model exchange is in flight. Each of
// its phases ends when all peers have completed it:
//   training:     every peer completes a step. Nobody waits yet, so a frozen peer holds nobody up.
//   at_boundary:  every peer pauses at its next step boundary. A stop request needs no further phase.
//   settled:      every peer completes its pending exchanges.
//   captured:     every peer takes a snapshot.
// The attempt fails if a peer withdraws, or if the phase is `overdue`. The peers then train on and try again.
BoundaryPlan decide_cut(PeerStatuses statuses, BoundaryPlan plan, bool overdue);

class SafepointCoordinator {
 public:
  // `self` is this peer's rank among `peers` ranks. Asynchronous peers that want to stop initially wait for
  // each other for `stall` plus the duration of one step.
  SafepointCoordinator(PeerId self, std::size_t peers, Duration stall = {})
      : self_(self), stall_(stall), statuses_(self == 0 ? peers : 0) {}

  // This peer's status, which the owner keeps up to date. Set bits in `wants` to make a request. After
  // setting `place` to one at which peers wait, leave it only through try_leave().
  PeerStatus& own() { return own_; }

  // Returns no value while this peer must keep waiting. Otherwise, the peer is back at Place::training, and
  // the result says what to do first. A default-constructed decision means nothing is to be done. In a cut,
  // each phase returns a decision, whose `common` tells whether to go on with the next phase.
  std::optional<BoundaryDecision> try_leave();

  // ---- Time and messages.

  // Sets the current time. Call it before the other methods.
  void tick(Time now) { now_ = now; }
  // The time at which the owner must drive this object again even if no message arrives.
  std::optional<Time> deadline() const;
  // Handles a message. Those between two peers must arrive in order; broadcasts need not.
  // Errors: corrupt if the message is malformed, or `from` may not send it.
  Result<> receive(PeerId from, std::string_view bytes);
  // Advances the protocol, and returns the messages to send, each with its receiver or kAllPeers. Call it
  // after receive() and after every change to own().
  std::vector<std::pair<PeerId, std::string>> take_messages();

  // ---- Cuts.

  // How long the peers wait for each other in one phase.
  Duration timeout() const { return timeout_; }
  // Makes the current attempt fail, because this peer could not settle or capture in time. Has no effect if
  // the attempt has already failed.
  void withdraw() { own_.withdrawn = plan_ && plan_->awaited >= PeerStatus::Place::settled; }
  // Whether an attempt has failed and the request is still pending.
  bool postponed() const { return plan_ && plan_->failures > 0; }
  // Rank 0 may complete a cut just after this peer has timed out and left. In that case, returns the value of
  // its decision once, so that the owner can tell the others not to wait for this peer's file.
  std::optional<std::uint64_t> take_missed() { return std::exchange(missed_, std::nullopt); }

  // ---- Announcements, which make nobody wait.

  // Broadcasts this peer's status with the request bits `wants`. The others reply to a synchronous peer with
  // their own status in two cases: to a stop request, once they have completed this peer's step; and to
  // Place::saving, once they are stalled, which tells this peer that its slow save is blocking them.
  void announce(std::uint8_t wants);
  // The last announcement or reply of each peer. The owner erases the peers that have left the run.
  std::map<PeerId, PeerStatus>& heard() { return heard_; }
  // Returns the steps at which peers have announced requests since the last call.
  std::vector<std::uint64_t> take_requests() { return std::exchange(requests_, {}); }

 private:
  // The part of every peer in a negotiation.
  bool is_negotiating() const;
  bool has_unplanned_stop() const;
  bool is_held() const;
  bool is_overdue() const;
  std::optional<BoundaryDecision> try_leave_cut();
  void leave();
  void report_status();
  void apply_plan(const BoundaryPlan& plan);
  void apply_decision(const BoundaryDecision& decision);
  void begin_next_negotiation();

  // The part of rank 0.
  bool is_leader() const { return self_ == 0; }
  BoundaryPlan next_plan() const;
  void revise_plan();
  void adapt_timeout(const BoundaryPlan& plan);

  void handle_announcement(PeerId from, PeerStatus status);
  bool is_reply_due(const PeerStatus& announcement) const;
  void reply_to_announcements();

  const PeerId self_;
  const Duration stall_;
  PeerStatus own_;
  std::vector<std::pair<PeerId, std::string>> outbox_;

  // The sequence number of the open negotiation, or else of the next. Each attempt at a cut has its own.
  std::uint64_t negotiation_ = 0;
  std::optional<BoundaryPlan> plan_;          // set while a negotiation is open
  std::optional<PeerStatus> reported_;        // the last status sent in this negotiation
  std::optional<BoundaryDecision> decision_;  // kept until try_leave() returns it
  std::optional<std::uint64_t> missed_;       // see take_missed()
  // Requests that an asynchronous peer will serve alone at its next boundary, because another has finished.
  std::uint8_t reasons_alone_ = 0;

  // The timing of cuts.
  Time now_;
  Duration timeout_{};
  std::optional<Time> held_since_;  // when this peer began to wait under `plan_`; on rank 0, when any did
  std::optional<Time> step_began_;
  std::optional<Duration> shortest_step_;

  // Announcements.
  std::map<PeerId, PeerStatus> heard_;
  std::map<PeerId, PeerStatus> unanswered_;  // those that still need a reply
  std::vector<std::uint64_t> requests_;

  // Used only on rank 0.
  std::vector<std::optional<PeerStatus>> statuses_;
  bool needs_revision_ = false;       // the inputs of the plan have changed
  Duration longest_wait_{};           // the longest phase of the current cut
  Duration previous_longest_wait_{};  // the longest phase of the previous cut
};

}  // namespace gossamer
