// Agrees on a step after which all peers pause, without a per-step barrier.
//
// Any peer can request a pause. Peer 0 then queries every peer's step and announces the step after the
// largest one. A peer that has replied takes at most one more step before it receives the announcement, so no
// peer can overshoot. Under asynchronous algorithms, each peer pauses after its next step instead.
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
  explicit PauseCoordinator(bool asynchronous) : asynchronous_(asynchronous) {}

  // The session must have joined and must outlive this object.
  void begin(Session& session, std::uint64_t step);

  // Requests a pause. All peers receive the union of the caller-defined `reasons` bits.
  void ask(std::uint8_t why) { wanted_ |= why; }

  struct Pause {
    std::uint8_t why = 0;
    std::uint64_t step = 0;  // equal on all peers and strictly increasing
  };
  // Call after each step. Returns a Pause on all peers or on none. May block while a query is in progress.
  Result<std::optional<Pause>> reached(std::uint64_t step);
  // Call after the last step. Later pause requests are cancelled.
  void end() { ended_ = true; }

  // Handles pending messages. Call it from SessionObserver::waiting().
  Result<> hear();

 private:
  struct Place {
    std::uint64_t step = 0;
    bool ended = false;
  };
  Result<> tell(PeerId peer, std::uint8_t what, std::uint64_t step, std::uint8_t flags);
  Result<> tell_others(std::uint8_t what, std::uint64_t step, std::uint8_t flags);
  Result<> answer();
  Result<> settle();

  const bool asynchronous_;
  Session* session_ = nullptr;
  std::uint64_t step_ = 0;
  bool ended_ = false;
  std::uint8_t wanted_ = 0;            // local reasons that have not been sent
  std::optional<std::uint64_t> said_;  // the step in this peer's pending reply
  std::optional<Pause> pause_;         // announced but not yet reached

  // Used on peer 0 only.
  bool asking_ = false;
  std::uint8_t why_ = 0;
  std::uint64_t last_pause_ = 0;
  std::map<PeerId, Place> places_;
};

}  // namespace gossamer
