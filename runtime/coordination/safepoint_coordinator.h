// Lets the peers of a training run agree on a safepoint: a point between two training steps at which all of
// them pause, in order to save a checkpoint, stop, evaluate the model, or end a training loop. There is no
// barrier after each step, so peers are usually at different steps when one of them needs a safepoint.
//
// Terms:
//   - A peer is a participant in the run. It is identified by its rank, counted from 0.
//   - The owner is the code that calls a peer's SafepointCoordinator (see SafepointDriver).
//   - A step boundary is the point between two training steps.
//   - A collective call is an operation that all peers must call, such as an all-gather.
//   - Synchronous peers save after the same step. Asynchronous peers have no common step, and save a cut
//     instead: one state per peer, taken while no exchange of model data between peers is in flight.
//   - In an elastic run, peers may join and leave. Otherwise, the membership is fixed.
//
// With fixed membership, the peers agree through a negotiation, which rank 0 leads:
//   - A peer that needs a safepoint sends its PeerStatus to rank 0. Until then, no messages are needed.
//   - Rank 0 sends all peers a BoundaryPlan, which says where to wait. Each peer then reports its status and
//     the changes to it, and rank 0 revises the plan as needed. See decide_boundary() and decide_cut().
//   - When all peers have arrived, or one cannot be expected to, rank 0 sends a BoundaryDecision, which ends
//     the negotiation. A peer that does not reply never counts as arrived.
//
// In an elastic run, rank 0 may leave like any other peer, so the owner uses announce() instead.
//
// SafepointCoordinator is a state machine without a thread, clock or socket. With fixed membership, the owner
// drives it after each step:
//
//   if (a checkpoint is due) safepoints.own().wants |= PeerStatus::kSave;
//   safepoints.own().place = PeerStatus::Place::at_boundary;
//   do {
//     safepoints.tick(now);
//     for (each incoming message) safepoints.receive(sender, bytes);
//     for (auto& [receiver, bytes] : safepoints.take_messages()) send(receiver, bytes);
//     decision = safepoints.try_leave();
//   } while (!decision);  // between iterations, sleep until a message arrives or deadline() passes
//   if (decision->reasons & PeerStatus::kSave) save_checkpoint();  // for a cut, see "Cuts" below
//
// The owner should also exchange messages during a step and after the last one, so that the negotiations of
// other peers can proceed.
//
// Not thread-safe: calls from different threads require external synchronization.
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

// The progress of one peer, and what it requests from the others. The owner sets the fields, except where
// noted otherwise.
struct PeerStatus {
  // What the training thread is doing. The first four values also name the phases of a cut. Entering
  // `evaluating` or `loop_ended` starts a negotiation, and is meant for synchronous peers. A peer does not
  // wait at `training`, `saving` or `finished`.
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

  // The index of the step boundary that the peer is at or will reach next. The coordinator increments it
  // whenever the peer leaves Place::at_boundary, so it need not equal the training step. In an elastic run,
  // the owner sets it to the peer's step instead.
  std::uint64_t next_boundary = 0;

  // The earliest step at which a training loop of the peer may still end. Raising it releases the peers whose
  // loops have ended at a lower step. At Place::loop_ended, it must be the step at which the loop has ended;
  // the coordinator increments it when the peer leaves that place.
  std::uint64_t earliest_end = 0;

  // The number of collective calls that the peer has begun. A peer with a higher number may be waiting for
  // this one in such a call.
  std::uint64_t collectives = 0;

  // A number that the peer contributes to a phase of a cut. BoundaryDecision::value returns the maximum over
  // all peers. The owner proposes the checkpoint's step at Place::settled, and its sequence number, which
  // orders checkpoints, at Place::captured.
  std::uint64_t proposal = 0;

  // The peer has waited for others for longer than the configuration option timeouts.stall. The coordinator
  // clears this flag when it releases the peer.
  bool stalled = false;

  // The peer will not enter Place::evaluating again. Peers that wait there are released with `common` false.
  bool retired = false;

  // The peer is asynchronous. Its negotiations follow decide_cut() instead of decide_boundary().
  bool asynchronous = false;

  // Set by the coordinator: the peer has reached a step boundary during the current attempt at a cut.
  bool advances = false;

  // Set by the coordinator: the peer has abandoned that attempt, through withdraw() or a timeout.
  bool withdrawn = false;

  // The pending requests. Setting a bit starts a negotiation. The coordinator clears the bits that are in the
  // `reasons` of the final decision.
  std::uint8_t wants = 0;

  friend bool operator==(const PeerStatus&, const PeerStatus&) = default;
};

// The result of a negotiation, or of one phase of a cut. It releases the peers that wait at `place`.
struct BoundaryDecision {
  PeerStatus::Place place = PeerStatus::Place::at_boundary;
  std::uint64_t value = 0;  // at Place::loop_ended, the step of that end; in a cut, the largest proposal

  // The requests to carry out now: the union of the peers' `wants`. It is 0 at Place::evaluating and
  // Place::loop_ended, where requests remain pending.
  std::uint8_t reasons = 0;

  // Whether all peers have arrived. If false, the owner must still carry out `reasons`, but alone, without
  // collective calls.
  bool common = false;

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

  // Increases with each failed attempt, but is not their count. It moves to the next odd number for an
  // immediate retry (see decide_cut()), and otherwise to the next even number.
  std::uint64_t failures = 0;
  std::uint8_t reasons = 0;  // the union of the peers' `wants`

  bool stops() const { return (reasons & PeerStatus::kStop) != 0; }
  friend bool operator==(const BoundaryPlan&, const BoundaryPlan&) = default;
};

// The latest status of each peer, by rank. A peer that has not replied has no value.
using PeerStatuses = std::span<const std::optional<PeerStatus>>;

// Returns rank 0's next plan for synchronous peers. `target` is that of the previous plan, or 0.
//
// The new target is the first step boundary that no peer has passed, and never decreases. If peers waited
// earlier, the one furthest ahead could be stuck in a collective call that needs them. The target moves on by
// one if a peer that waits there blocks another, which is stalled in a later collective call or has ended its
// loop.
//
// The plan contains a decision in the first of these cases that applies:
//   - A peer is at Place::loop_ended, and either all loops have ended at the same step (`common` is true), or
//     another peer has finished, has a larger `earliest_end`, or is stalled at Place::training. Only the
//     peers whose loops have ended at the lowest step are released.
//   - A peer is at Place::evaluating, and either all are (`common` is true), or a peer has retired.
//   - Every peer waits at the target or has finished. `common` is true if none has finished.
BoundaryPlan decide_boundary(PeerStatuses statuses, std::uint64_t target);

// Returns rank 0's next plan for asynchronous peers. `plan` is the previous one, and `overdue` tells whether
// its phase has timed out.
//
// An attempt at a cut has four phases, each of which ends when all peers have completed it:
//   - training: every peer completes a step. No peer waits yet, so an unresponsive peer delays no training.
//   - at_boundary: every peer pauses at a step boundary; see BoundaryPlan::target.
//   - settled: every peer completes its pending exchanges.
//   - captured: every peer takes a snapshot.
// If the requests include kStop, the negotiation goes directly to at_boundary and ends after that phase, even
// if they also include kSave. If a peer has finished, the negotiation ends at once with `common` false.
//
// After the training phase, the attempt fails if a peer withdraws, or if the phase is incomplete and overdue.
// The peers then resume training. A failure in the at_boundary phase gets one immediate retry, in which they
// pause again at their next boundary. After any other failure, the next attempt starts with the training
// phase.
BoundaryPlan decide_cut(PeerStatuses statuses, BoundaryPlan plan, bool overdue);

// One peer's side of the protocol that is described at the top of this file.
class SafepointCoordinator {
 public:
  // `self` is this peer's rank, and `peers` the number of ranks. `stall` is the value of timeouts.stall, and
  // is used only to compute timeout().
  SafepointCoordinator(PeerId self, std::size_t peers, Duration stall = {})
      : self_(self), stall_(stall), statuses_(self == 0 ? peers : 0) {}

  // This peer's status, which the owner keeps up to date. After setting `place` to one at which peers wait,
  // do not change it until try_leave() has returned a decision. receive() and take_messages() may already
  // reset it to Place::training before then.
  PeerStatus& own() { return own_; }
  const PeerStatus& own() const { return own_; }

  // Tries to leave the place at which this peer waits, without blocking. Returns no value if the peer must
  // keep waiting. Otherwise, the peer is back at Place::training, and the result says what to do before it
  // continues. A default-constructed decision means that it should simply resume training.
  std::optional<BoundaryDecision> try_leave();
  // Whether a decision has released this peer, and try_leave() has yet to return it.
  bool is_released() const { return decision_.has_value(); }

  // ---- Time and messages.

  // Sets the current time. Call it before the other methods.
  void tick(Time now) { now_ = now; }

  // Returns the time at which the owner must call tick(), take_messages() and try_leave() even if no message
  // arrives. Only cuts have deadlines. In particular, this class does not limit the wait of a synchronous
  // peer, or that of a peer other than rank 0 for a stop.
  std::optional<Time> deadline() const;

  // Handles a message from the take_messages() of peer `from`. Messages addressed to this peer must arrive
  // without loss and in their sender's order. Those addressed to kAllPeers need not be ordered with them.
  // Errors: Errc::corrupt if the message is malformed, if `from` may not send it to this peer, or if it is a
  // plan or decision of another negotiation.
  Result<> receive(PeerId from, std::string_view bytes);

  // Advances the protocol, and returns the messages to send, each with its receiver. kAllPeers stands for all
  // other peers. Call it after receive(), announce() and every change to own().
  std::vector<std::pair<PeerId, std::string>> take_messages();

  // ---- Cuts.
  //
  // If an asynchronous peer leaves Place::at_boundary with `common` true and `reasons` equal to kSave, the
  // owner continues as follows, using the loop at the top of this file for each wait:
  //   1. Complete the pending exchanges, set own().proposal, and wait at Place::settled.
  //   2. Take a snapshot, set own().proposal, and wait at Place::captured.
  //   3. Save the snapshot.
  // If either wait ends with `common` false, resume training instead.

  // Returns how long rank 0 lets a phase last once a peer waits in it. Rank 0 sends this value with each
  // plan. Except in a stop, the other peers withdraw after waiting twice as long, in case rank 0 is
  // unresponsive.
  //
  // The value is the duration of rank 0's shortest step plus a margin. For a stop, the margin is `stall`.
  // Otherwise, it is twice the longest wait in a completed phase of the previous cut, and at least 500 ms.
  // The value doubles, up to a limit, whenever BoundaryPlan::failures reaches an even number.
  Duration timeout() const { return timeout_; }

  // Makes the current attempt fail, because this peer could not settle or capture in time. Has no effect if
  // the attempt has already failed. The request remains pending.
  void withdraw() { own_.withdrawn = plan_ && plan_->awaited >= PeerStatus::Place::settled; }
  // Whether an attempt has failed and the request is still pending.
  bool postponed() const { return plan_ && plan_->failures > 0; }

  // Rank 0 may complete the captured phase just after this peer has timed out and resumed training. In that
  // case, returns the BoundaryDecision::value of that phase once, so that the owner can tell rank 0 not to
  // wait for this peer's checkpoint file. Otherwise, returns no value.
  std::optional<std::uint64_t> take_missed() { return std::exchange(missed_, std::nullopt); }

  // ---- Announcements: status messages outside a negotiation, which make no peer wait.

  // Queues a copy of own(), with its request bits replaced by `wants`, for all other peers. Does not change
  // own() or start a negotiation. It may also be used with fixed membership, to report Place::finished.
  //
  // If this peer is synchronous, each receiver replies with its own status in two cases:
  //   - If `wants` includes kStop, it replies once it has reached this peer's `next_boundary` or has
  //     finished.
  //   - If `wants` is 0 and this peer is at Place::saving, it replies once it is stalled at Place::training.
  //     This tells the owner that its slow save is blocking others.
  // A later announcement replaces an unanswered one only if it has the same `wants`.
  void announce(std::uint8_t wants);

  // The last announcement or reply received from each peer, except that `wants` accumulates all of that
  // peer's requests, and announce() clears `stalled` in all entries. The owner erases the peers that have
  // left the run.
  std::map<PeerId, PeerStatus>& heard() { return heard_; }

  // Returns the `next_boundary` of each announcement with nonzero `wants` received since the last call.
  std::vector<std::uint64_t> take_requests() { return std::exchange(requests_, {}); }

 private:
  // Negotiation logic that runs on every peer.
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

  // Negotiation logic that runs only on rank 0.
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
  // Those that still need a reply, by their sender and their `wants`.
  std::map<std::pair<PeerId, std::uint8_t>, PeerStatus> unanswered_;
  std::vector<std::uint64_t> requests_;

  // Used only on rank 0.
  std::vector<std::optional<PeerStatus>> statuses_;
  bool needs_revision_ = false;       // the inputs of the plan have changed
  Duration longest_wait_{};           // the longest wait in a completed phase of the current cut
  Duration previous_longest_wait_{};  // the longest wait in a completed phase of the previous cut
};

}  // namespace gossamer
