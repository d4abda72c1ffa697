// Gathers the peers of an asynchronous algorithm between two steps, each at its own step count.
//
// Any peer can make a request. Unless it is urgent, peer 0 first probes the others, and all keep training
// until each has answered, so that nobody waits for a frozen peer. Peer 0 then calls the others from a step
// boundary, and waits there. They answer from their next boundary, and wait for its decision. Peer 0 always
// decides in bounded time, because a peer that waits at a boundary may be the one that a collective of the
// script is waiting for:
//
// - A peer that is in a collective which peer 0 has yet to begin says so. All peers then continue, and try
//   again at their first boundary after that collective.
// - A silent peer may be in a collective of another library, or just slow. After a timeout, all peers take a
//   step and try again. If that fails too, they train until the silent peers have answered, and start over
//   with twice the timeout.
//
// For fixed membership. Sends no messages until there is a request. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <set>

#include "base/result.h"
#include "runtime/session/session.h"

namespace gossamer {

class RollCall {
 public:
  // The references must outlive this object. The first timeout is `stall` plus the time of a step. `urgent`
  // has the bits of the reasons that do not wait for a probe.
  RollCall(ExchangeSession& session, const Clock& clock, Duration stall, std::uint8_t urgent)
      : session_(session), clock_(clock), stall_(stall), urgent_(urgent) {}

  // All peers receive the union of the caller-defined `reasons` bits.
  void request(std::uint8_t reasons) { requested_ |= reasons; }

  struct Outcome {
    std::uint8_t reasons = 0;  // 0 if there is nothing to do at this boundary
    bool complete = false;     // all peers are at a boundary; otherwise, one has finished
  };
  // Call after each step. Blocks while a call is in progress.
  Result<Outcome> reached();
  // Call after the last step.
  void end() { ended_ = true; }
  // Whether the peers have failed to gather since the last outcome.
  bool postponed() const { return postponed_; }

  // Handles pending messages. Call it from SessionObserver::waiting().
  Result<> poll();

 private:
  enum class Type : std::uint8_t {
    request,     // to peer 0; `flags` are the reasons
    call,        // from peer 0, with its count of collectives
    present,     // to peer 0
    blocked,     // to peer 0, with the sender's count
    finished,    // to peer 0
    complete,    // from peer 0; `flags` are the reasons
    incomplete,  // likewise
    retry,       // from peer 0, with the count after which it calls again; `flags` is doublings_
    suspend,     // from peer 0, which calls again once all peers have answered
    probe,       // like `call`, but the peers do not wait for a decision
  };
  struct Message {
    Type type = Type::request;
    std::uint64_t number = 0;  // of the call
    std::uint64_t collectives = 0;
    std::uint8_t flags = 0;
  };

  Result<> send(PeerId to, const Message& message);
  Result<> announce(Type type, std::uint64_t collectives, std::uint8_t flags);
  void handle(PeerId from, const Message& message);
  Result<> answer();
  Result<> decide();
  Result<> ask(Type type);
  Result<> call_if_ready();
  Result<> wait_at_boundary();
  Duration timeout() const;

  ExchangeSession& session_;
  const Clock& clock_;
  const Duration stall_;
  const std::uint8_t urgent_;
  bool ended_ = false, at_boundary_ = false, postponed_ = false;
  bool open_ = false;           // a call awaits its decision
  std::uint8_t requested_ = 0;  // the reasons that have not been sent or, on peer 0, announced
  std::uint8_t doublings_ = 0;  // of the timeout
  std::uint64_t number_ = 0;    // of the last call
  std::optional<Message> unanswered_;
  std::optional<std::uint64_t> retry_after_;  // a count of collectives
  Outcome outcome_;                           // announced but not yet returned
  std::optional<Time> left_boundary_;
  std::optional<Duration> shortest_step_;

  // Used on peer 0 only.
  std::set<PeerId> answered_;  // the last call
  std::uint64_t needed_ = 0;   // the largest count of a blocked peer
  Time deadline_;
  std::optional<Type> asked_;  // the last probe or call since the last outcome
  bool has_absentee_ = false, timed_out_ = false, suspended_ = false;
};

}  // namespace gossamer
