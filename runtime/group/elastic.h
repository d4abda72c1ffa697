// Membership changes and state transfer in elastic runs, in which peers may fail, leave and join.
//
// The members agree on a sequence of views, which are numbered member lists (gossip/membership.h). This class
// feeds that protocol with events, and installs each new view in the engine. It never blocks. Its owner, the
// PeerTracker, reports events and incoming messages, and then sends take_messages() and checks error().
//
// A joining peer goes through these steps:
// 1. It asks one live peer, preferably a neighbour, for the training state. On slow links, that
//    peer first refers it to the member with the fastest uplink.
// 2. That peer calls serve_state() between two steps, and sends the state over the data transport.
// 3. The joining peer loads it in load_state(), and asks to become a member.
// 4. A view admits it. It starts at the first round and step of that view, with a slightly older model.
//
// A new process does its dry run (see ModelState) before it asks to become a member. If the first
// transfer was only an outline, or its model is outdated by then, it repeats steps 1 and 2.
//
// An evicted peer says in step 1 which state it has kept. If that is recent enough, it gets only an outline.
//
// If a peer is a node of several processes, each exchanges one slice of the model (SliceOptions). The node
// then chooses the peer to ask, and decides when to call serve_state() and apply().
//
// A view also lists broken links. If the algorithm cannot route around them, the member with most of them
// leaves.
//
// All methods require the engine's lock.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "gossip/collectives/transfers.h"
#include "gossip/engine.h"
#include "gossip/membership.h"
#include "runtime/group/data_plane/data_plane.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/spill_buffer.h"
#include "topologies/topology.h"

namespace gossamer {

// Carries the run's plan (runtime/plan/planner.h) to a joining peer. Both are called with the engine's lock
// held.
struct PlanTransfer {
  std::function<std::string()> encode;
  // `step` is that of the state which the plan accompanies.
  std::function<Result<>(std::string_view plan, std::uint64_t step)> adopt;
};

class Elastic {
 public:
  // Message topics; see group.proto.
  static constexpr std::string_view kViews = "view";  // the Membership protocol
  static constexpr std::string_view kStateRequest = "state-request";
  static constexpr std::string_view kStateOffer = "state-offer";

  // The references must outlive this object.
  Elastic(MembershipSetup setup, const SynchronizationOptions& synchronization,
          const SessionPosition& position, const Roster& roster, DataPlane& data, Engine& engine,
          ModelState& state, const std::optional<SliceOptions>& slice, PlanTransfer plan);

  // Events of the control plane. An incarnation is one of the successive processes that have had a rank. A
  // peer that leaves on purpose is reported with left() and then died().
  void died(PeerId peer, Incarnation incarnation);
  void left(PeerId peer, Incarnation incarnation) { membership_.left(peer, incarnation); }
  void returned(PeerId peer, Incarnation incarnation);
  void set_reachable(PeerId peer, Incarnation incarnation, bool reachable);
  // Errors: corrupt if the message is malformed.
  Result<> receive(PeerId from, std::string_view topic, std::string_view bytes);

  // Stops admitting peers once training has finished. See Membership::close().
  bool close() { return membership_.close(); }

  // The peers that have requested the training state, and can receive it now.
  std::vector<PeerId> state_requests() const;
  // Starts sending the state to those of `peers` that are in state_requests(). Call only between steps.
  Result<> serve_state(std::span<const PeerId> peers);
  // Tells all requesting peers to look for another source.
  void decline_requests();
  // On a joining peer, loads the state if the transfer is complete. Then asks for admission, unless a node or
  // a dry run decides when to do so. Errors: corrupt, or those of ModelState::adopt().
  Result<> load_state();
  // Whether a live peer has been asked for the state, and has yet to reach a step boundary.
  bool awaits_offer() const { return source_ && !source_->offered; }
  bool has_state() const { return has_state_; }
  // Whether the state has arrived, but the caller asks for admission only after a dry run.
  bool defers_admission() const { return has_state_ && state_.wants_dry_run(); }
  // Asks for ModelState::wanted_part(). If that is nothing, proceeds as load_state() would have.
  void end_dry_run();
  // Whether a live peer is not a member yet.
  bool has_joining_peer() const;
  // The peer that was last asked for the state.
  PeerId donor() const { return last_asked_; }
  // The members other than `requester`, starting with the fastest uplink. This peer wins a tie.
  std::vector<PeerId> members_by_uplink(std::optional<PeerId> requester = {}) const;
  // See the Admission methods of the same names.
  std::vector<PeerId> earlier_members() const;
  void leave_collectives() { admitted_at_[self_] = position_.job_step(); }
  std::uint64_t state_step() const { return state_.step(); }
  // Asks for admission in a view that starts at `earliest` or later. REQUIRES: has_state().
  void apply(ViewStart earliest);
  // The start of the view that has admitted this peer.
  ViewStart admission() const { return admission_; }
  // Stops writing to the model, if a transfer is in progress.
  void stop_receiving();
  // Whether a transfer has started, after which the previous model is lost.
  bool overwrote_model() const { return overwrote_model_; }
  // Sets the step count at round 0, which is not zero after resuming from the averaged model.
  void set_base_step(std::uint64_t step) { base_step_ = step; }
  std::uint64_t base_step() const { return base_step_; }

  struct Message {
    PeerId to = 0;
    std::string_view topic;
    std::string bytes;
  };
  std::vector<Message> take_messages();

  // take_joining_peers() returns new members. Register them with the transport before Engine::step().
  struct JoiningPeer {
    PeerId peer = 0;
    Incarnation incarnation = 0;
  };
  std::vector<JoiningPeer> take_joining_peers();

  // False on a joining peer until a view admits it.
  bool member() const { return member_; }
  const View& view() const { return membership_.view(); }
  // Whether a view is being decided. A collective must not start then, because the view may admit a peer at
  // an earlier step.
  bool changing() const { return membership_.changing(); }
  // See PeerTracker::participants().
  View participants() const;
  // Set when this peer cannot continue.
  const std::optional<Error>& error() const { return error_ ? error_ : membership_.error(); }

 private:
  // The peer that a joining peer has asked for the state, and what it has sent.
  struct Source {
    PeerId peer = 0;
    bool knows_kept_state = false;
    bool offered = false;
    bool is_outline = false;
    std::uint64_t step = 0;
    std::uint64_t base_step = 0;
    SpillBuffer saved = {};
  };

  // What a joining peer has asked for.
  struct StateRequest {
    ModelState::Part wanted = ModelState::Part::everything;
    std::optional<ModelState::Kept> kept = {};
  };

  void request_state(std::optional<PeerId> suggested = {});
  void skip_source(std::optional<PeerId> suggested = {});
  Result<> handle_request(PeerId from, std::string_view bytes);
  ModelState::Part offered_part(const StateRequest& request) const;
  void recommend_donors(PeerId requester);
  void decline_request(PeerId requester);
  Result<> accept_offer(std::string_view bytes);
  std::uint64_t completed_steps() const;
  Round first_round_after(std::uint64_t steps) const;
  Round prepare_promise();
  void enter(const View& view);
  void leave_if_unreachable();
  void leave_if_unroutable();
  void advance();

  const PeerId self_;
  const std::size_t peers_;
  const SynchronizationOptions& synchronization_;
  const SessionPosition& position_;
  const Roster& roster_;
  DataPlane& data_;
  Engine& engine_;
  ModelState& state_;
  const std::optional<SliceOptions>& slice_;
  const PlanTransfer plan_;
  Membership membership_;
  bool member_;
  std::uint64_t base_step_ = state_.step();
  std::map<PeerId, std::uint64_t> admitted_at_;  // View::first_step of each member that joined later
  Transfers::Tag offers_ = 0;                    // numbers the states that this peer sends
  // Used on joining peers only.
  bool overwrote_model_ = false;
  bool has_state_ = false;
  ViewStart admission_;
  std::optional<Source> source_;
  PeerId last_asked_ = self_;
  std::vector<PeerId> donors_;  // whom to ask first, as a member has recommended
  std::set<PeerId> skipped_;    // peers that are joining themselves, or are unreachable
  // The joining peers that wait for this peer's state.
  std::map<PeerId, StateRequest> requesters_;
  std::vector<Message> messages_;
  std::vector<JoiningPeer> joining_peers_;
  std::optional<Error> error_;
};

}  // namespace gossamer
