// Lets peers enter an elastic run that is in progress.
//
// A joining peer receives the training state from one member, its donor, and then asks to be admitted. The
// members admit it by agreeing on a new view, which is a numbered list of the members. The protocol is in
// elastic.h. This class does the waiting for it, with timeouts.
//
// ExchangeSession::start() and poll() normally do all of this. The exception is a node, whose processes each
// exchange one slice of the model in a session of their own (SessionOptions::slice). All slices must come
// from the same step, so those processes agree among themselves when to call send_state().
//
// Obtain it from ExchangeSession::admission(). Not thread-safe.
#pragma once

#include <optional>
#include <span>
#include <vector>

#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

class DataPlane;
class Group;
class PeerTracker;
class WaitLoop;

class Admission {
 public:
  // The references must outlive this object. See SessionEnv for `size_multiplier`.
  Admission(const SessionOptions& options, const Clock& clock, const SessionPosition& position,
            DataPlane& data, PeerTracker& peers, WaitLoop& wait, Group& group, double size_multiplier)
      : options_(options),
        clock_(clock),
        position_(position),
        data_(data),
        peers_(peers),
        wait_(wait),
        group_(group),
        size_multiplier_(size_multiplier) {}
  Admission(const Admission&) = delete;
  Admission& operator=(const Admission&) = delete;

  // Whether this peer has the training state, but warms up alone before it asks to be admitted. See
  // ModelState::wants_dry_run().
  bool in_dry_run() const { return position_.stage == SessionStage::dry_run; }

  // The first step of the view that has admitted this peer. Empty unless it has joined a run in progress and
  // is a member. Protocol::answer() may call it.
  std::optional<std::uint64_t> admitted_at() const;

  // Whether a transfer may have changed this peer's state, even though start() has failed.
  bool overwrote_model() const;
  // Tells the peers that are still joining that the members admit nobody any more.
  void announce_closing();
  // For a member: whether a live peer is not a member yet.
  bool has_joining_peer() const;
  // The seconds in which the fastest of the other peers could send this many bytes for each parameter of the
  // whole model. 0 unless the plan has measured the links.
  double download_seconds(double bytes_per_parameter) const;

  // For a peer that has joined a run in progress, after start().

  // The peer that has sent the state.
  PeerId donor() const;
  // The current members that were members before this peer, starting with the donor.
  std::vector<PeerId> earlier_members() const;
  // Makes this peer the only participant in its collectives, until it begins a step or finishes.
  void leave_collectives();

  // For the processes of a node, between the steps of an elastic run.

  // The members whose uplinks are faster than this peer's, starting with the fastest. Empty on fast links.
  std::vector<PeerId> faster_members() const;
  // The joining peers that wait for this peer's state.
  std::vector<PeerId> state_requests() const;
  // Starts sending the state to those of `peers` that still wait for it. Does not wait for the transfer.
  Result<> send_state(std::span<const PeerId> peers);
  // Whether this peer is taking part in the decision on a view that it has not installed yet.
  bool view_is_changing() const;
  // On a peer that has joined: the first round and step of the view that admitted it.
  ViewStart view_start() const;

  // For ExchangeSession only.

  // Blocks a joining peer until it is a member, or has the state for its dry run. Errors: timed_out; finished
  // if the run ends first; evicted if the members fail, or admit only a part of this node.
  Result<> wait_for_admission();
  // If a run has lost all members, one of them forms it again (SessionOptions::former_run). This blocks that
  // peer until a quorum of the former members has connected. Errors: evicted if they do not.
  Result<> wait_for_former_members();
  // The first call after wait_for_former_members() sends them the state, and waits until a quorum has been
  // admitted. Other calls do nothing.
  Result<> admit_former_members();

 private:
  Result<> apply_with_node();

  const SessionOptions& options_;
  const Clock& clock_;
  const SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  Group& group_;
  const double size_multiplier_;
  bool awaits_former_members_ = false;
};

}  // namespace gossamer
