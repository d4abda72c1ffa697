// What an elastic run adds to a session: its members change, and a newcomer gets the state of a member.
//
// An Elastic passes the reports of the control plane to the Membership, and the views of the Membership to
// the engine. It has no clock and no connection: its owner carries its messages.
//
// A newcomer asks the lowest of its living neighbours for the model and the optimizer's state.  Then it
// applies to the Membership.  When a view contains it, it begins at the first round of that view, with a
// model that is a few rounds old, as a slow neighbour's would be.
//
// Belongs to one thread at a time, like the engine.
#pragma once

#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "gossip/engine.h"
#include "gossip/membership.h"
#include "runtime/session/session.h"
#include "topologies/topology.h"

namespace gossamer {

class Elastic {
 public:
  // Topics of its messages.
  static constexpr std::string_view kViews = "view";  // between Memberships
  static constexpr std::string_view kStatePlease = "state-please";
  static constexpr std::string_view kState = "state";  // model, step, optimizer; empty from a newcomer

  // `graph` is that of the whole run, and `synchronization` says which steps rounds follow.  All references outlive
  // this.
  Elastic(MembershipSetup setup, const Topology& graph, const SynchronizationOptions& synchronization, Engine& engine,
          ModelState& state, Stream& stream);

  void died(PeerId peer, Incarnation incarnation);
  void returned(PeerId peer, Incarnation incarnation);
  // Errors: corrupt, for bytes that no Elastic sends.
  Result<> heard(PeerId from, std::string_view topic, std::string_view bytes);

  // The members have finished, so there is nothing left for a newcomer to do.  As Membership::close().
  bool close() { return membership_.close(); }

  // Call between two steps: answers the newcomers that have asked for the state.
  void at_rest(std::span<const float> model);

  struct Message {
    PeerId to = 0;
    std::string_view topic;
    std::string bytes;
  };
  std::vector<Message> take_messages();

  // The members that came with the views installed since the last call.  The transport must know them before
  // the engine's next step().
  struct JoiningPeer {
    PeerId peer = 0;
    Incarnation incarnation = 0;
  };
  std::vector<JoiningPeer> take_joining_peers();

  // False for a newcomer until the engine has a view that contains it.
  bool member() const { return member_; }
  const View& view() const { return membership_.view(); }
  // Set when this peer cannot go on.
  const std::optional<Error>& error() const { return error_ ? error_ : membership_.error(); }

 private:
  void ask_for_state();
  void settle();

  const PeerId self_;
  const std::size_t peers_;
  const SynchronizationOptions synchronization_;
  const Topology& graph_;
  Engine& engine_;
  ModelState& state_;
  Stream& stream_;  // on which the model lies
  Membership membership_;
  bool member_;
  // Used by newcomers only.
  bool has_state_ = false;
  std::optional<PeerId> asked_;  // for its state
  std::set<PeerId> no_members_;  // peers that are newcomers themselves
  std::set<PeerId> asking_;      // newcomers that wait for this peer's state
  std::vector<Message> messages_;
  std::vector<JoiningPeer> joining_peers_;
  std::optional<Error> error_;
};

}  // namespace gossamer
