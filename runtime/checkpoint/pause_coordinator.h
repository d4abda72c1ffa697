// Agrees on a step after which all peers pause, without a per-step barrier.
//
// Any peer can request a pause. Peer 0 then queries every peer's step and announces the step after the
// largest one. A peer that has replied takes at most one more step before it receives the announcement, so no
// peer can overshoot. Asynchronous peers have no common step, and use roll_call.h.
//
// A peer that waits for the announcement must not keep another from polling, which would happen if that one
// had begun the next step and entered a collective of another library. Peer 0 therefore queries from a step
// boundary, and no peer waits before the boundary after that. If the query arrives even later, peer 0 stalls,
// and then lets all peers take one more step.
//
// A peer that has finished keeps answering, but cannot pause. A meeting tells the others whether all are
// present. Peers number their meetings alike, and can also hold one at a step that they know in advance.
//
// Sends no messages until a pause is requested. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "base/result.h"
#include "runtime/session/session.h"

namespace gossamer {

class PauseCoordinator {
 public:
  // The session must outlive this object. `stall` is how long peer 0 waits before it postpones a pause.
  PauseCoordinator(ExchangeSession& session, Duration stall) : stall_(stall), session_(session) {}

  // Requests a pause. All peers receive the union of the caller-defined `reasons` bits.
  void request(std::uint8_t reasons) { requested_ |= reasons; }

  struct Pause {
    std::uint8_t reasons = 0;
    std::uint64_t step = 0;  // equal on all peers and strictly increasing
  };
  // Call after each step. Returns a Pause on all peers that reach it. May block while a query is in progress.
  Result<std::optional<Pause>> reached(std::uint64_t step);
  // Call after the last step. This peer then excuses itself from pauses.
  void end() { ended_ = true; }

  // Blocks until all peers have arrived at the meeting, and returns true, or until one has arrived at kNever.
  Result<bool> meet(std::uint64_t meeting);
  // Announces the arrival without blocking.
  Result<> arrive(std::uint64_t meeting);
  static constexpr std::uint64_t kNever = UINT64_MAX;
  // Whether a peer is known to have arrived at kNever.
  bool has_absentee() const { return met_ == kNever; }

  // Handles pending messages. Call it from SessionObserver::waiting().
  Result<> poll();

 private:
  Result<> send(PeerId peer, std::uint8_t type, std::uint64_t step, std::uint8_t flags);
  Result<> send_to_others(std::uint8_t type, std::uint64_t step, std::uint8_t flags);
  Result<> reply(std::uint64_t queried_at);
  Result<> coordinate();
  Result<> postpone_if_stalled();
  Result<> poll_pause();
  Result<> poll_meeting();

  const Duration stall_;
  ExchangeSession& session_;
  std::uint64_t step_ = 0;
  bool ended_ = false;
  bool at_boundary_ = false;                   // inside reached()
  std::uint8_t requested_ = 0;                 // local reasons that have not been sent
  std::optional<std::uint64_t> replied_step_;  // the step in this peer's pending reply
  std::optional<Pause> pause_;                 // announced but not yet reached
  std::uint64_t arrived_ = 0, met_ = 0;  // the latest meetings at which this peer and all peers have arrived

  // Used on peer 0 only.
  std::map<PeerId, std::uint64_t> arrivals_;  // since the last meeting
  bool querying_ = false;
  bool postponed_ = false;  // during the current query
  std::uint8_t reasons_ = 0;
  std::uint64_t last_pause_ = 0;
  std::map<PeerId, std::uint64_t> steps_;  // the replies to the current query
};

}  // namespace gossamer
