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
// A peer can also freeze after it has answered. A gathering that is not urgent therefore remains tentative
// until the peers have passed kBarriers barriers, between which they prepare their work without other
// collectives. Every peer, including peer 0, may be given up on at each of them. Peer 0 then serves the
// request again. The timeout starts short, and follows the time that the peers turn out to need.
//
// For fixed membership. Sends no messages until there is a request. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <utility>

#include "base/result.h"
#include "runtime/session/session.h"

namespace gossamer {

class RollCall {
 public:
  static constexpr int kBarriers = 2;

  // The references must outlive this object. `urgent` has the bits of the reasons that do not wait for a
  // probe. Their first timeout is `stall` plus the time of a step.
  RollCall(ExchangeSession& session, const Clock& clock, Duration stall, std::uint8_t urgent);

  // All peers receive the union of the caller-defined `reasons` bits.
  void request(std::uint8_t reasons) { requested_ |= reasons; }

  struct Outcome {
    std::uint8_t reasons = 0;  // 0 if there is nothing to do at this boundary
    bool complete = false;     // all peers are at a boundary; otherwise, one has finished
    bool tentative = false;    // call barrier() until it fails or has been passed kBarriers times
  };
  // Call after each step. Blocks while a call is in progress.
  Result<Outcome> reached();
  // Call after the last step.
  void end() { ended_ = true; }
  // Whether the peers have failed to gather since the last outcome.
  bool postponed() const { return postponed_; }

  // The barrier of a tentative gathering. Returns the largest `value` of all peers, or nothing if the
  // gathering is given up, as it is if a peer is not `ready`. If all peers pass the last barrier, none has
  // left the boundary before all had arrived there.
  Result<std::optional<std::uint64_t>> barrier(bool ready, std::uint64_t value);
  // How long a peer may take to arrive at the next barrier.
  Duration timeout() const { return timeout_; }
  // If others have passed the last barrier after this peer had given up, returns their result, once.
  std::optional<std::uint64_t> take_missed() { return std::exchange(missed_, std::nullopt); }

  // Handles pending messages. Call it from SessionObserver::waiting().
  Result<> poll();

 private:
  enum class Type : std::uint8_t {
    request,     // to peer 0; `flags` are the reasons
    call,        // from peer 0, with its count of collectives; `flags` are the reasons
    present,     // to peer 0
    blocked,     // to peer 0, with the sender's count
    finished,    // to peer 0
    complete,    // from peer 0; `flags` are the reasons
    incomplete,  // likewise
    retry,       // from peer 0, with the count after which it calls again
    suspend,     // from peer 0, which calls again once all peers have answered
    probe,       // like `call`, but the peers do not wait for a decision
    arrive,      // to peer 0, with the value of barrier()
    withdraw,    // to peer 0: the sender has left the boundary
    release,     // from peer 0, with the largest value; `flags` is the number of barriers that are passed
    cancel,      // from peer 0, which gives up a tentative gathering
  };
  struct Message {
    Type type = Type::request;
    std::uint64_t number = 0;  // of the call
    std::uint64_t value = 0;
    std::uint8_t flags = 0;
    Duration timeout = {};  // in all messages from peer 0
  };
  enum class Awaited : std::uint8_t { nothing, decision, release };

  Result<> send(PeerId to, const Message& message);
  Result<> announce(Type type, std::uint64_t value, std::uint8_t flags);
  void handle_from_peer(PeerId from, const Message& message);
  void handle_from_caller(const Message& message);
  Result<> answer();
  Result<> give_up_if_overdue();
  Result<> wait_at_boundary();
  Result<> wait_until(const std::function<bool()>& done, Time leave_at);
  bool is_urgent(std::uint8_t reasons) const { return (reasons & urgent_) != 0; }

  // These run on peer 0.
  Result<> call_if_ready();
  Result<> ask(Type type);
  Result<> decide_call();
  Result<> decide_barrier();
  void begin_wait();
  Duration waited() const { return timeout_ - (deadline_ - clock_.now()); }
  Duration next_timeout() const;
  Duration longest_timeout() const;

  ExchangeSession& session_;
  const Clock& clock_;
  const Duration stall_;
  const std::uint8_t urgent_;
  bool ended_ = false, at_boundary_ = false, postponed_ = false;
  Awaited awaited_ = Awaited::nothing;  // from peer 0
  std::uint8_t requested_ = 0;          // the reasons that have not been sent or, on peer 0, announced
  std::uint8_t called_for_ = 0;         // the reasons of the last call
  std::uint64_t number_ = 0;            // of the last call
  Duration timeout_{};
  Time deadline_;  // when this peer stops waiting, unless the call is urgent and this is not peer 0
  std::optional<Message> unanswered_;
  std::optional<std::uint64_t> retry_after_;  // a count of collectives
  Outcome outcome_;                           // announced but not yet returned
  bool cancelled_ = false;                    // the last tentative gathering
  std::optional<std::uint64_t> released_, missed_;
  std::optional<Time> left_boundary_;
  std::optional<Duration> shortest_step_;

  // Used on peer 0 only.
  std::set<PeerId> answered_;   // the last probe, call or barrier
  std::uint64_t needed_ = 0;    // the largest count of a blocked peer
  std::uint64_t largest_ = 0;   // value at the current barrier
  std::uint8_t passed_ = 0;     // barriers
  std::uint8_t doublings_ = 0;  // of the timeout
  Duration patience_;           // takes the place of `stall_` in calls that are not urgent
  Duration longest_wait_{};     // in the current gathering
  std::optional<Type> asked_;   // the last probe or call since the last outcome
  bool has_absentee_ = false, timed_out_ = false, suspended_ = false, withdrawn_ = false;
};

}  // namespace gossamer
