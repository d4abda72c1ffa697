// Finds a step after which all peers of a run pause together, though none knows how far the others are.
//
// Any peer may ask for one.  Peer 0 then asks all others for their steps, and names the step after the latest
// of these.  A peer that has answered takes one more step at most before it hears that name, so none can have
// passed it.  If peers do not wait for each other (asynchronous), each pauses after its next step instead.
//
// Costs nothing while no peer asks.  Belongs to one thread, that of its Session.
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

  // After join().  The session outlives this object.
  void begin(Session& session, std::uint64_t step);

  // Why a pause is wanted, as bits that the caller defines; all peers hear the bits of all that ask.
  void ask(std::uint8_t why) { wanted_ |= why; }

  struct Pause {
    std::uint8_t why = 0;
    std::uint64_t step = 0;  // the same at all peers, and larger than at the last pause
  };
  // Call after each step.  The answer is a Pause at all peers or at none.  May wait for the others' answers.
  Result<std::optional<Pause>> reached(std::uint64_t step);
  // This peer has taken its last step, so there is no pause any more.
  void end() { ended_ = true; }

  // Hears and answers the others.  Call it while the session waits (SessionObserver::waiting()).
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
  std::uint8_t wanted_ = 0;            // by this peer, and not yet said
  std::optional<std::uint64_t> said_;  // the step that this peer has answered with
  std::optional<Pause> pause_;         // the next one

  // At peer 0.
  bool asking_ = false;
  std::uint8_t why_ = 0;
  std::uint64_t last_pause_ = 0;
  std::map<PeerId, Place> places_;
};

}  // namespace gossamer
