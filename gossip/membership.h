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
  std::vector<Incarnation> alive;       // by rank: the living incarnation as known now; 0: dead
  std::vector<Incarnation> ended = {};  // by rank: the newest incarnation known to have died; may be empty
  bool rounds_shared = true;  // false: an asynchronous algorithm; views hold at once and no round is held up
  bool member = true;         // false: a newcomer, which has to call request_join()
};

class Membership {
 public:
  explicit Membership(MembershipSetup setup);

  // Reports of the control plane.  Reports about earlier incarnations than the known one change nothing.
  void died(PeerId peer, Incarnation incarnation);
  void returned(PeerId peer, Incarnation incarnation);

  // This newcomer has a model and asks the members to include it.
  void request_join();
  // The run ends.  If true, no later view has newcomers while this peer lives, whichever peer proposes it.
  // False while a view is being agreed on, which may have some: call it again when that view is installed.
  bool close();

  // A message of another Membership.  `next_round` is the first round that this peer has not begun.
  // Errors: corrupt, if the message is malformed.
  Result<> receive(PeerId from, std::span<const std::byte> bytes, Round next_round);
  // Call it after died() and returned(), and after this peer may have begun rounds, so that a proposer's own
  // promise is up to date.
  void advance(Round next_round);

  struct Message {
    PeerId to = 0;
    std::vector<std::byte> bytes;
  };
  // Messages to send in this order, through a channel that is reliable and ordered while both peers live.
  std::vector<Message> take_messages();

  // This peer must not begin a round: a new view is being agreed on, or was not taken yet.
  bool frozen() const {
    return !fresh_.empty() || (setup_.rounds_shared && member_ && promised_.number > view_.number);
  }

  // The views installed since the last call, in order.  A view may name an incarnation before the control
  // plane has reported where to find it.  Such a view is held back, unless a later one is complete.
  std::vector<View> take_views();
  const View& view() const { return view_; }
  // As the control plane has reported, or as a view says.
  bool alive(PeerId peer) const { return setup_.alive[peer] != 0; }

  // Set when this peer cannot go on: the others installed a view without it, or too few members are left.
  const std::optional<Error>& error() const { return error_; }

 private:
  struct Ballot {
    std::uint32_t number = 0;  // of the proposed view
    std::uint32_t order = 0;   // of its proposer; later proposers of the same view have higher ones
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
  Ballot chosen_;                    // of view_
  Ballot promised_;
  std::uint32_t attempts_ = 0;
  std::uint32_t rejected_ = 0;       // the newest view that was refused because of an earlier ballot
  std::optional<PeerId> proposer_;  // of view_, if this peer got it from there and may have to hand it on
  std::optional<Proposal> proposal_;
  std::vector<Incarnation> ended_;    // by rank: the newest incarnation known to have died
  std::vector<Incarnation> applied_;  // by rank: the newest incarnation that has applied
  // Used by newcomers only.
  bool applying_ = false;
  struct Invitation {
    Ballot ballot;  // of the view
    View view;
    std::vector<Incarnation> before;  // the members of the previous view
  };
  std::map<PeerId, Invitation> invitations_;  // by sender: the newest one
  std::optional<std::pair<PeerId, Ballot>>
      unanswered_;  // the newest prepare that came before the view that it builds on
  std::vector<Message> messages_;
  std::vector<Incarnation> told_;  // by rank: the newest incarnation that the control plane has reported
  std::vector<Message>
      early_;            // to incarnations known from a view only; the control plane cannot reach them yet
  bool closed_ = false;  // by this peer, or by a member that has promised
  std::optional<Error> error_;
};

}  // namespace gossamer
