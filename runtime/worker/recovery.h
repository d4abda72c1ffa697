// Keeps a process in an elastic run: rejoins after an eviction or a bad update, transfers the state to
// joining peers, and pauses while the run has too few members.
//
// A new process may need minutes to compile its model and find its data. It therefore does a dry run:
// it runs its setup and one iteration on a member's state, but alone. Then it fetches the state again, and is
// admitted.
//
// Not thread-safe.
#pragma once

#include <functional>
#include <optional>

#include "runtime/worker/checkpointer.h"

namespace gossamer {

class Recovery final : public ModelState {
 public:
  // The stages of the Worker's start-up, which rejoining repeats.
  struct Hooks {
    std::function<Result<>()> connect;
    std::function<Result<>()> start;
  };

  // The references must outlive this object.
  Recovery(PeerContext& peer, Checkpointer& checkpoints, Hooks hooks)
      : peer_(peer), checkpoints_(checkpoints), hooks_(std::move(hooks)) {}

  // See the Worker methods of the same names.
  bool can_rejoin(const Error& error) const;
  Result<> rejoin(Error cause);
  // Returns `status`, or the result of rejoining if that can repair it. Collective within an elastic node.
  Result<> repair(Result<> status);
  // Like repair(), but the received state waits for load_received_state().
  Result<> repair_during_step(Result<> status);
  Result<> load_received_state();
  // Call after a dry run, and before finishing. Makes the process a member. Collective within a node.
  Result<> end_dry_run();

  // Handles membership events between steps, and sends the state to joining peers.
  Result<> poll();
  // Call with the result of each step's exchange.
  void exchanged(const Result<>& status);
  // Blocks while the run has fewer than membership.min_peers members.
  Result<> require_min_peers();

  // ModelState, through which the session transfers state to joining peers.
  Vector model() override;
  std::uint64_t step() const override;
  void set_step(std::uint64_t step) override;
  Result<> save(Writer& to) override;
  Result<> adopt(Reader& from, const SpillBuffer& buffer) override;
  bool wants_dry_run() const override;

  // Leaves the run, and frees the port and buffers that the next session needs.
  void disconnect(const Error& cause);

 private:
  Result<> reconnect(Reader algorithm, const MemberList& members);
  Result<> report_bad_update(const Error& cause);
  Duration next_rejoin_delay();
  Result<bool> decide_for_node(bool own) const;
  bool below_min_peers() const;
  Result<> wait_for_min_peers();

  PeerContext& peer_;
  Checkpointer& checkpoints_;
  const Hooks hooks_;
  bool is_training_ = false;            // from the first step of this session to finish()
  bool defers_state_ = false;           // set during repair_during_step()
  bool exchange_failed_ = false;        // in the current step, which has therefore not been counted
  std::optional<Time> pause_deadline_;  // set while the run is below membership.min_peers
  std::optional<Time> rejoined_at_;     // after the last eviction
  Duration rejoin_delay_{};
  std::uint32_t recoveries_ = 0;  // from bad updates in close succession
  std::uint32_t steps_since_recovery_ = 0;
};

}  // namespace gossamer
