// Tells where the peers are, so that they can save, stop, evaluate and end their loops together.
//
// With fixed membership, a peer that wants something opens a numbered census by sending its standing to peer
// 0, which sends a plan to all peers. Until the decision, they report every change. No peer waits at a
// boundary before the plan's target, which is the position of the furthest peer, so a collective of the
// script cannot deadlock the census. A peer that does not answer never counts as present.
//
// No peer of an elastic run may depend on another one, so these only announce their standings.
//
// A SafepointCoordinator has no thread, clock or socket, and sends nothing while no peer wants anything.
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

// Where one peer is.
struct PeerStatus {
  // The peers of a cut pass the first four places in order; see decide_cut().
  enum class Place : std::uint8_t {
    training,
    at_boundary,
    settled,
    captured,
    saving,
    evaluating,
    loop_ended,
    finished
  };
  static constexpr std::uint8_t kSave = 1, kStop = 2;

  Place place = Place::training;
  std::uint64_t next_boundary = 0;  // the number of boundaries that the peer has left; elastic: its step
  std::uint64_t earliest_end = 0;   // no loop of the peer ends before this step
  std::uint64_t collectives = 0;    // the number that the peer has begun
  std::uint64_t proposal = 0;       // the peers of a cut learn the largest one at each place
  bool stalled = false;             // the peer has waited for others for longer than timeouts.stall
  bool retired = false;             // the peer attends no further evaluation
  bool asynchronous = false;        // the peer's boundaries are unrelated to those of the others
  bool advances = false;            // the peer has reached a boundary during this attempt at a cut
  bool withdrawn = false;           // the peer has given up this attempt
  std::uint8_t wants = 0;           // the reasons to gather at a boundary, as bits

  friend bool operator==(const PeerStatus&, const PeerStatus&) = default;
};

// Releases the peers that wait at `place`.
struct BoundaryDecision {
  PeerStatus::Place place = PeerStatus::Place::at_boundary;
  std::uint64_t value = 0;   // the step at which the loops have ended, or the largest proposal
  std::uint8_t reasons = 0;  // the union of the peers' wants
  bool common = false;       // all peers are there

  friend bool operator==(const BoundaryDecision&, const BoundaryDecision&) = default;
};

struct BoundaryPlan {
  std::uint64_t target = 0;  // counts boundaries, or the collectives of asynchronous peers
  std::optional<BoundaryDecision> decision = {};
  // Only cuts use the other fields.
  PeerStatus::Place awaited = PeerStatus::Place::training;
  std::uint64_t proposal = 0;  // the largest one at the previous place
  std::uint64_t failures = 0;
  std::uint8_t reasons = 0;

  bool stops() const { return (reasons & PeerStatus::kStop) != 0; }
  friend bool operator==(const BoundaryPlan&, const BoundaryPlan&) = default;
};

using Answers = std::span<const std::optional<PeerStatus>>;  // by rank; silent peers have no value

// Synchronous peers gather at the first boundary that none has left. `target` is the previous plan's, or 0.
BoundaryPlan decide_boundary(Answers answers, std::uint64_t target);

// Asynchronous peers save a cut: a state without exchanges in flight. They train until all are seen to
// advance, so that nobody waits for a frozen peer. Then they hold at their next boundaries, settle their
// exchanges, and capture their states. A stop needs only the hold. The attempt fails if a peer withdraws, or
// if the wait at a place is `overdue`.
BoundaryPlan decide_cut(Answers answers, BoundaryPlan plan, bool overdue);

class SafepointCoordinator {
 public:
  // The first hold of a stop lasts for `stall` plus the time of a step.
  SafepointCoordinator(PeerId self, std::size_t peers, Duration stall = {})
      : self_(self), stall_(stall), answers_(self == 0 ? peers : 0) {}

  // The caller keeps the standing current. Only try_leave() ends a stay at a place where peers wait.
  PeerStatus& own() { return own_; }
  // Returns no value while this peer must stay, and an empty decision if there is nothing to do.
  std::optional<BoundaryDecision> try_leave();

  // Sets the time. Call it before the other methods, and at deadline().
  void tick(Time now) { now_ = now; }
  std::optional<Time> deadline() const;
  // How long the peers of a cut wait for each other at one place.
  Duration timeout() const { return timeout_; }
  // Makes the cut fail, unless it already has.
  void withdraw() { own_.withdrawn = plan_ && plan_->awaited >= PeerStatus::Place::settled; }
  bool postponed() const { return plan_ && plan_->failures > 0; }
  // If the others have completed a cut after this peer had withdrawn, returns their last proposal, once.
  std::optional<std::uint64_t> take_missed() { return std::exchange(missed_, std::nullopt); }

  // Sends the standing to all peers without opening a census. They answer a stop once they have completed
  // this peer's step, and Place::saving once they are stalled.
  void announce(std::uint8_t wants);
  // The last announcement or answer of each peer. The caller removes former members.
  std::map<PeerId, PeerStatus>& heard() { return heard_; }
  // Returns the steps at which peers have announced wants.
  std::vector<std::uint64_t> take_requests() { return std::exchange(requests_, {}); }

  // Direct messages between two peers must stay in order. Errors: corrupt.
  Result<> receive(PeerId from, std::string_view bytes);
  // Call after every change. Returns the messages to send, with their receivers or kAllPeers.
  std::vector<std::pair<PeerId, std::string>> take_messages();

 private:
  bool takes_part() const;
  bool has_unplanned_stop() const;
  bool is_held() const;
  std::optional<BoundaryDecision> try_leave_cut();
  void leave();
  void follow(const BoundaryPlan& plan);
  void close(const BoundaryDecision& decision);
  void renumber();
  void hear(PeerId from, PeerStatus standing);
  void answer_announcements();
  void report();
  void coordinate();
  void adapt_timeout(const BoundaryPlan& plan);

  const PeerId self_;
  const Duration stall_;
  PeerStatus own_;
  std::uint64_t number_ = 0;                  // of the open or the next census, or attempt at a cut
  std::optional<BoundaryPlan> plan_;          // of the open census
  std::optional<PeerStatus> reported_;        // under this number
  std::optional<BoundaryDecision> decision_;  // until try_leave() returns it
  std::optional<std::uint64_t> missed_;
  std::uint8_t reasons_alone_ =
      0;  // for the next boundary of an asynchronous peer, once another has finished
  std::vector<std::pair<PeerId, std::string>> messages_;

  Time now_;
  Duration timeout_{};
  std::optional<Time> held_since_;  // under this plan: this peer or, on peer 0, any peer
  std::optional<Time> step_began_;
  std::optional<Duration> shortest_step_;

  std::map<PeerId, PeerStatus> heard_;
  std::map<PeerId, PeerStatus> unanswered_;  // announcements
  std::vector<std::uint64_t> requests_;

  // Only peer 0 uses these.
  std::vector<std::optional<PeerStatus>> answers_;
  bool has_news_ = false;                    // `answers_` has changed
  Duration longest_wait_{}, needed_wait_{};  // at one place: in this cut, and in the last one
};

}  // namespace gossamer
