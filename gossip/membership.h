// Lets the peers of an elastic run agree on who takes part in which gossip round.
//
// The result is a sequence of *views* (view.h). Each lists the members, the broken links between them, and
// the first round to which it applies. A restarted rank counts as a different peer, and is told apart by its
// *incarnation* number.
//
// Every peer has one Membership. It is a state machine without clock, thread or connection, so the simulator
// runs the same code. Its owner feeds it events and carries out what it returns:
//
//   membership.died(peer, incarnation);    // or returned(), set_reachable(), receive()
//   membership.advance(next_round);
//   for (const auto& message : membership.take_messages()) send(message.to, message.bytes);
//   for (const View& view : membership.take_views()) engine.install(view);
//   engine.hold(membership.frozen());
//
// As in Paxos, one peer proposes a view in two phases, and a *ballot* identifies each attempt. gossip.proto
// declares the messages.
//
// The proposer is the lowest live rank that was also in the previous view, or otherwise the lowest live
// member. (A joining peer may not yet know that it is a member.)
//
//   - Phase 1: The proposer sends prepare(ballot) to all surviving members. Each stops starting rounds and
//     replies with promise(ballot, next round, view).
//   - Phase 2: Once all have promised, the proposer sends install(view). The view starts at the largest
//     promised round. Earlier rounds finish in the old view, without the edges to departed members. If the
//     view has joining peers, members report it back. The proposer invites those peers once a majority of the
//     old members, or all live ones, have done so.
//
// If a proposer fails, every member that received its view reports it to the next proposer, whose prepare
// carries it to the others. A proposer needs a promise from every live member. It therefore learns of any
// view that one of them installed, and forwards it before proposing its own. Only proposers address all
// members, so the other peers need few connections.
//
// A member that has promised a ballot rejects views from earlier ballots; otherwise a delayed message from a
// failed proposer could install a superseded view. If the peer that it promised fails, the member proposes,
// and installs a newer view only if a reply to its own prepare carries that view.
//
// The control plane's failure decisions are final and global, and it evicts falsely suspected peers. In a
// network partition at most one side continues: a new view needs a majority of the previous members, or
// exactly half including the lowest rank. The other side fails with Errc::evicted. Members that
// announced their departure cannot be on either side, and are not counted.
//
// A member whose broken links differ from its entries in the view reports them to the proposer, which puts
// them into the next view. Links that can never work, because neither end accepts connections, need no
// report: they are broken from the first view that has both ends.
//
// A rank that rejoins has a new incarnation, and calls request_join() once it has a model. After close(), a
// member's promises prevent any later view from admitting new peers.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "gossip/view.h"

namespace gossamer {

namespace wire {
class MembershipInstall;
class MembershipInvite;
class MembershipJoinRequest;
class MembershipLinkReport;
class MembershipMessage;
class MembershipPrepare;
class MembershipPromise;
}  // namespace wire

struct MembershipSetup {
  PeerId self = 0;
  Incarnation incarnation = 1;
  std::vector<Incarnation> alive;       // live incarnation of each rank; 0 if dead
  std::vector<Incarnation> ended = {};  // latest dead incarnation of each rank; may be empty
  bool rounds_shared = true;            // false for async algorithms, where views apply immediately
  bool member = true;                   // false: a joining peer, which has to call request_join()
  std::vector<PeerId> absent = {};      // ranks without which the run started
  // Sorted pairs of the peers that started the run and can never reach each other, the lower rank first.
  std::vector<std::pair<PeerId, PeerId>> separated_at_start = {};
  // Optional. Returns such pairs among the latest incarnations that the control plane has reported.
  std::function<std::vector<std::pair<PeerId, PeerId>>()> separated = {};
};

// Whether `present` holds for more than half of the sorted `members`, or for half including the first.
bool has_quorum(std::span<const PeerId> members, const std::function<bool(PeerId)>& present);

class Membership {
 public:
  // Identifies one attempt to decide a view. A later ballot supersedes an earlier one.
  struct Ballot {
    std::uint32_t number = 0;  // of the proposed view
    std::uint32_t order = 0;   // the proposer's position in the order of succession
    std::uint32_t attempt = 0;
    friend auto operator<=>(const Ballot&, const Ballot&) = default;
  };

  explicit Membership(MembershipSetup setup);

  // The control plane reports that a peer has failed or left. Events for outdated incarnations are ignored.
  void died(PeerId peer, Incarnation incarnation);
  // Call before died() if the peer announced its departure.
  void left(PeerId peer, Incarnation incarnation) { left_[peer] = incarnation; }
  // The control plane reports that a new incarnation of the rank has connected.
  void returned(PeerId peer, Incarnation incarnation);
  // An event from the data transport: the link to a peer has broken or has been restored.
  void set_reachable(PeerId peer, Incarnation incarnation, bool reachable);

  // This joining peer has a model and asks the members to include it, in a view that begins no earlier than
  // the given round and step.
  void request_join(Round first_round = 0, std::uint64_t first_step = 0);
  // Stops admitting peers at the end of a run. Returns true if no later view can admit one while this peer is
  // alive. Returns false during a view change; retry after that view is installed.
  bool close();

  // Handles a message from another peer. `next_round` is the first round that this peer has not started.
  // Fails with corrupt if the message is malformed, and with version if it is from another protocol version.
  Result<> receive(PeerId from, std::span<const std::byte> bytes, Round next_round);
  // Call after these events, and after starting rounds, to keep a proposer's own promise current.
  void advance(Round next_round);
  // Sets the step count that later promises report. See View::first_step.
  void set_step(std::uint64_t step) { step_ = std::max(step_, step); }

  struct Message {
    PeerId to = 0;  // kAllPeers for a request to join
    std::vector<std::byte> bytes;
  };
  // Returns outgoing messages. They require reliable, ordered delivery while both peers are alive.
  std::vector<Message> take_messages();

  // Whether this peer must not start a round: a view is being decided, or take_views() has yet to return it.
  bool frozen() const;

  // Whether this peer has promised a view that take_views() has not returned yet.
  bool changing() const { return !fresh_.empty() || promised_.number > view_.number; }

  // Returns the views installed since the last call, in order. A view is withheld until the control plane has
  // reported the addresses of all its members, or of all members of a later view.
  std::vector<View> take_views();
  const View& view() const { return view_; }
  // On a peer that has joined: the incarnations of the view before the one that admitted it, by rank.
  const std::vector<Incarnation>& admitted_by() const { return admitted_by_; }
  // Whether `peer` is alive according to the control plane or a view.
  bool alive(PeerId peer) const { return setup_.alive[peer] != 0; }

  // Set if this peer was evicted or the quorum was lost.
  const std::optional<Error>& error() const { return error_; }

 private:
  // The view that this peer is proposing.
  struct Proposal {
    Ballot ballot;
    std::vector<Incarnation> incarnations;
    std::map<PeerId, Round> promises;  // the next round of each member that has replied
    bool restores_links = true;        // whether the view may omit broken links that work again
  };
  using Links = std::vector<std::pair<PeerId, PeerId>>;
  struct LinkReport {  // the members that one member cannot reach
    std::uint32_t view = 0;
    PeerId proposer = 0;
    std::vector<PeerId> peers;
  };

  bool survives(PeerId peer) const {
    return view_.has(peer) && view_.incarnations[peer] == setup_.alive[peer];
  }
  std::uint32_t order(PeerId peer) const;
  PeerId proposer(const Ballot& ballot) const {
    return ballot.order % static_cast<std::uint32_t>(setup_.alive.size());
  }
  std::optional<PeerId> next_proposer() const;
  bool proposes() const;
  std::vector<Incarnation> desired() const;
  Links desired_links(const std::vector<Incarnation>& incarnations, bool restores) const;
  void report_links();
  void propose(Round next_round);
  void promise(PeerId to, const Ballot& ballot, Round next_round);
  void count_promises();
  void install(const View& view, const Ballot& ballot);
  void report_view();
  void invite();
  void reply_to_deferred_prepare(Round next_round);
  void installed(const View& view, const Ballot& ballot);
  void learn(PeerId peer, Incarnation incarnation);

  // Each handler validates its message before it changes any state.
  Result<> dispatch(PeerId from, const wire::MembershipMessage& message, Round next_round);
  void on_join_request(PeerId from, const wire::MembershipJoinRequest& message);
  Result<> on_prepare(PeerId from, const wire::MembershipPrepare& message, Round next_round);
  Result<> on_promise(PeerId from, const wire::MembershipPromise& message);
  Result<> on_install(PeerId from, const wire::MembershipInstall& message);
  Result<> on_invite(PeerId from, const wire::MembershipInvite& message);
  Result<> on_link_report(PeerId from, const wire::MembershipLinkReport& message);

  void send_to_members(const std::vector<std::byte>& bytes);
  void send(PeerId to, const std::vector<std::byte>& bytes);
  void send_join_request();

  MembershipSetup setup_;
  bool member_;
  std::vector<Incarnation> admitted_by_;
  View view_;
  std::vector<Incarnation> before_;  // the members of the previous view
  std::vector<View> fresh_;          // views not yet returned by take_views()
  Ballot chosen_;                    // ballot of view_
  Ballot promised_;                  // the latest ballot that this peer has promised or proposed
  std::uint64_t step_ = 0;           // the largest step count of any member that this peer knows of
  std::uint32_t attempts_ = 0;
  std::uint32_t rejected_ = 0;         // latest view rejected for an outdated ballot
  std::optional<PeerId> proposer_;     // proposer of view_, unless this peer joined in that view
  std::optional<PeerId> reported_to_;  // the latest proposer to which view_ was reported
  bool uninvited_ = false;             // view_ has joining peers, which this peer has not invited
  std::map<PeerId, View> reports_;     // the latest view that each peer is known to have installed
  std::optional<Proposal> proposal_;
  std::vector<Incarnation> ended_;          // latest dead incarnation of each rank
  std::vector<Incarnation> join_requests_;  // latest incarnation of each rank that has asked to join
  // The round and step that each rank has asked for, including this one.
  std::map<PeerId, std::pair<Round, std::uint64_t>> requested_starts_;
  std::map<PeerId, Incarnation> left_;  // latest incarnation that announced its departure
  std::map<PeerId, Incarnation> unreachable_;
  std::map<PeerId, LinkReport> link_reports_;  // the latest of each member, including this one
  bool join_requested_ = false;                // request_join() has been called
  // The sender and ballot of the latest prepare that arrived before the view that it builds on.
  std::optional<std::pair<PeerId, Ballot>> deferred_prepare_;
  std::vector<Message> messages_;      // not yet returned by take_messages()
  std::vector<Incarnation> reported_;  // latest incarnation of each rank reported by the control plane
  std::vector<Message> early_;         // messages for peers whose address is still unknown
  bool closed_ = false;                // close() was called here or reported in a promise
  std::optional<Error> error_;
};

}  // namespace gossamer
