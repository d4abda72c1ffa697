// Turns mismatched collective calls into errors instead of deadlocks.
//
// Each collective holds a CallChecker::Scope, which names and numbers it. A peer that stalls in one announces
// the call to the peers that it waits for. Every blocked peer calls check(), which fails if that peer has
// skipped the announced call, or is in a different one. No messages are sent unless a call stalls.
//
// Asynchronous peers may make a call at different steps, because a waiting peer keeps replying to its
// neighbours with a snapshot of its model. A peer that has no snapshot yet cannot reply, so it fails if a
// neighbour reports that it is blocked.
//
// The graphs of a topology function and the neighbours of send_receive() are chosen without a collective, so
// they are compared later, without waiting (choice_checker.h).
//
// Only the training thread may use this class.
#pragma once

#include <map>
#include <span>
#include <string>

#include "runtime/group/choice_checker.h"
#include "runtime/group/data_plane/messenger.h"
#include "runtime/group/data_plane/position.h"

namespace gossamer {

// The remedy for asynchronous peers that have made collective calls at different steps of a loop.
inline constexpr std::string_view kAdviceForSkippedCalls =
    "Asynchronous peers repeat and skip step numbers. Make collective calls between loops, as in steps(100), "
    "steps(200), ..., or at least select them by the step number, and not by a count of iterations";

class CallChecker {
 public:
  // Marks the duration of one collective call.
  class Scope {
   public:
    Scope(CallChecker& checker, std::string name);
    ~Scope() { checker_.active_ = false; }
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    CallChecker& checker_;
  };

  // With `lockstep`, all peers must make each call at the same step. See CallId for `elastic`.
  CallChecker(const SessionPosition& position, Messenger& messenger, bool lockstep, bool elastic)
      : position_(position),
        messenger_(messenger),
        lockstep_(lockstep || elastic),
        elastic_(elastic),
        skips_steps_(!lockstep) {}

  // Call after the rendezvous.
  void set_rank(PeerId self, std::size_t peers) {
    self_ = self;
    peers_ = peers;
  }

  // Describes the latest call, such as "barrier()".
  const std::string& name() const { return latest_.name; }
  // The name of that call in error messages: the one given to set_caller(), if any.
  const std::string& label() const { return latest_.label; }
  CallId id() const { return latest_.id; }
  std::uint64_t count() const { return count_; }  // of the calls that have begun
  // See Group::set_caller().
  void set_caller(std::string name) { caller_ = std::move(name); }
  // Sends the call in progress, if any, to `peer`.
  void announce(PeerId peer);
  // Tells `peer` that this one has stalled for lack of its reply. `before_call` means that it needs the reply
  // to take part in the call in progress.
  void announce_blocked(PeerId peer, bool before_call);
  // Call before blocking, with whether this peer has a snapshot to send to its neighbours.
  void set_can_reply(bool can_reply) {
    if (can_reply) could_reply_ = latest_.id;
  }
  // Call while blocked. Errors: invalid_argument for a mismatch; corrupt for a malformed message.
  Result<> check();
  // Records that the peers have made different calls, and returns the error with that description.
  Failure report_mismatch(std::string description);
  // Whether check() or a collective has done so.
  bool has_mismatch() const { return has_mismatch_; }
  // Declares that the peers take different numbers of micro-batches, which is then the likely cause of that.
  void set_balanced(bool balanced) { balanced_ = balanced; }

  // Record this peer's choices for check() to compare.
  void record_graph(Round round, std::uint64_t hash);
  void record_neighbours(std::span<const PeerId> send_to, std::span<const PeerId> receive_from);
  void record_exclusion(std::span<const PeerId> ranks);
  ChoiceChecker& graphs() { return graphs_; }
  ChoiceChecker& neighbours() { return neighbours_; }
  ChoiceChecker& exclusions() { return exclusions_; }

 private:
  struct Call {
    CallId id;
    SessionPosition position;
    std::string name;
    std::string label;
  };

  std::string describe_conflict(const Call& other) const;
  std::string_view advice_for_conflicts() const;
  std::map<PeerId, std::uint64_t> for_adjacent_ranks(std::uint64_t hash) const;
  Result<> check_choices();
  Result<> check_blocked();

  const SessionPosition& position_;
  Messenger& messenger_;
  bool lockstep_;
  bool elastic_;
  bool skips_steps_;  // the peers may follow the mean step count, as asynchronous ones do
  CallId previous_;   // the call before latest_
  Call latest_;
  std::uint64_t count_ = 0;
  std::string caller_;
  bool active_ = false;
  bool balanced_ = false;
  bool has_mismatch_ = false;
  std::map<PeerId, Call> announced_;
  std::map<PeerId, CallId> blocked_;  // the latest call of each peer at the time when it waited for this one
  CallId could_reply_;                // the latest call in or after which this peer could reply
  ChoiceChecker graphs_{messenger_, "graphs"};
  ChoiceChecker neighbours_{messenger_, "neighbours"};
  ChoiceChecker exclusions_{messenger_, "exclusions"};
  PeerId self_ = 0;
  std::size_t peers_ = 0;
  std::uint64_t neighbour_calls_ = 0;
  std::uint64_t exclusion_calls_ = 0;
};

}  // namespace gossamer
