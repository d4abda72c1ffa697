// How the peers of a run agree on its members: views, installed in two phases.
//
// A Membership is told of deaths, of returns, and of messages from other Memberships.  It says which messages
// to send. It has no clock, no thread and no connection, so the simulator runs the same code.
//
// The proposer of a view is the living member of lowest rank that was also a member in the previous view, or
// if there is none, the living member of lowest rank.  (A newcomer may not know yet that it is a member.)
//
// 1. The proposer sends prepare(ballot, next members) to all old members that stay.  Each member stops
//    beginning rounds and answers promise(ballot, its next round, its view).
// 2. When all have promised, the new view begins at the largest of those rounds, which no member has begun.
//    The proposer sends install(view) to them.  They finish the earlier rounds in the old view, without the
//    edges to members that left.  Each old member invites the newcomers.  A newcomer enters the view when
//    more than half of the old members, or all living ones, have invited it.
//
// If a proposer dies, the next one follows.  Each member that got its last view from the dead proposer sends
// that view to the others, so that all know the same members and agree on the next proposer.  The next
// proposer needs a promise of every living member.  So if any of them has installed the dead proposer's view,
// the next one learns of that view and hands it on before it proposes its own.
//
// A member that has promised a later ballot takes no view of an earlier one, from no sender.  Otherwise a
// late message of a dead proposer could install a view that the living members have replaced.  If the peer
// that it promised to dies, the member proposes itself, and installs a newer view only if an answer to its
// own prepare names that view.
//
// The control plane decides which peers are dead, finally and for all, and expels a peer that was wrongly
// taken for dead.  If a network splits, at most one half goes on: a new view needs more than half of the
// previous members, or exactly half of them with the lowest rank among them.  The other half ends with an
// error.
//
// A rank that returns is a new incarnation.  It calls request_join() when it has a model, and only then can a view
// include it.
//
// A member that has closed says so in its promises.  Each new view needs them all, so none has newcomers.
//
// Belongs to one thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "base/serial.h"
#include "gossip/view.h"

namespace gossamer {

struct MembershipSetup {
  PeerId self = 0;
  Incarnation incarnation = 1;
  std::vector<Incarnation> alive;       // live incarnation of each rank; 0 if dead
  std::vector<Incarnation> ended = {};  // latest dead incarnation of each rank; may be empty
  bool rounds_shared = true;  // false for async algorithms, where views apply immediately
  bool member = true;         // false: a newcomer, which has to call request_join()
};

class Membership {
 public:
  explicit Membership(MembershipSetup setup);

  // Events from the control plane. Events for outdated incarnations are ignored.
  void died(PeerId peer, Incarnation incarnation);
  void returned(PeerId peer, Incarnation incarnation);

  // This newcomer has a model and asks the members to include it.
  void request_join();
  // Stops admitting peers at the end of a run. Returns true if no later view can admit one while this peer is
  // alive. Returns false during a view change; retry after that view is installed.
  bool close();

  // Handles a message from another peer. `next_round` is the first round that this peer has not started.
  // Fails with corrupt if the message is malformed.
  Result<> receive(PeerId from, std::span<const std::byte> bytes, Round next_round);
  // Call after died() and returned(), and after starting rounds, to keep a proposer's own promise current.
  void advance(Round next_round);

  struct Message {
    PeerId to = 0;
    std::vector<std::byte> bytes;
  };
  // Returns outgoing messages. They require reliable, ordered delivery while both peers are alive.
  std::vector<Message> take_messages();

  // Whether this peer must not start a round, because a view change is in progress or take_views() is due.
  bool frozen() const {
    return !fresh_.empty() || (setup_.rounds_shared && member_ && promised_.number > view_.number);
  }

  // Returns the views installed since the last call, in order. A view is withheld until the control plane has
  // reported the addresses of all its members, or of all members of a later view.
  std::vector<View> take_views();
  const View& view() const { return view_; }
  // Whether `peer` is alive according to the control plane or a view.
  bool alive(PeerId peer) const { return setup_.alive[peer] != 0; }

  // Set if this peer was evicted or the quorum was lost.
  const std::optional<Error>& error() const { return error_; }

 private:
  struct Ballot {
    std::uint32_t number = 0;  // of the proposed view
    std::uint32_t order = 0;   // the proposer's position in the order of succession
    std::uint32_t attempt = 0;
    friend auto operator<=>(const Ballot&, const Ballot&) = default;
  };
  struct Proposal {
    Ballot ballot;
    std::vector<Incarnation> incarnations;
    std::map<PeerId, Round> promises;
  };

  bool stays(PeerId peer) const { return view_.has(peer) && view_.incarnations[peer] == setup_.alive[peer]; }
  std::uint32_t order(PeerId peer) const;
  PeerId proposer(const Ballot& ballot) const {
    return ballot.order % static_cast<std::uint32_t>(setup_.alive.size());
  }
  std::optional<PeerId> next_proposer() const;
  bool proposes() const;
  std::vector<Incarnation> desired() const;
  Result<> take(PeerId from, std::span<const std::byte> bytes, Round next_round);
  void propose(Round next_round);
  void promise(PeerId to, const Ballot& ballot, Round next_round);
  void count_promises();
  void install(const View& view, const Ballot& ballot);
  void enter();
  void answer_late(Round next_round);
  void installed(const View& view, const Ballot& ballot);
  void hand_on();
  void learn(PeerId peer, Incarnation incarnation);
  void send_to_members(const Writer& writer);
  void send(PeerId to, const Writer& writer);
  void send_application(PeerId to);

  MembershipSetup setup_;
  bool member_;
  View view_;
  std::vector<Incarnation> before_;  // the members of the previous view
  std::vector<View> fresh_;          // for take_views()
  Ballot chosen_;                    // ballot of view_
  Ballot promised_;
  std::uint32_t attempts_ = 0;
  std::uint32_t rejected_ = 0;       // latest view rejected for an outdated ballot
  std::optional<PeerId> proposer_;  // proposer of view_, while the view may need forwarding
  std::optional<Proposal> proposal_;
  std::vector<Incarnation> ended_;    // latest dead incarnation of each rank
  // latest incarnation of each rank that has asked to join
  // State of a joining peer.
  std::vector<Incarnation> applied_;
  bool applying_ = false;
  struct Invitation {
    Ballot ballot;  // of the view
    View view;
    std::vector<Incarnation> before;  // the members of the previous view
  };
  std::map<PeerId, Invitation> invitations_;  // latest invitation from each sender
  std::optional<std::pair<PeerId, Ballot>>
      unanswered_;  // latest prepare that arrived before its base view
  std::vector<Message> messages_;
  std::vector<Incarnation> told_;  // latest incarnation of each rank reported by the control plane
  std::vector<Message>
      early_;            // for incarnations that the control plane cannot reach yet
  bool closed_ = false;  // this peer or a promising member has called close()
  std::optional<Error> error_;
};

}  // namespace gossamer
