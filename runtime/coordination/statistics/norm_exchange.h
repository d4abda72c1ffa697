// Measures the norm of the current step's mean gradient, for a peer whose own gradient is unusually large.
//
// Clipping normally estimates that norm from earlier steps (gossip/update/batch_statistics.h), which cannot
// tell whether the other peers share a spike. Whenever a peer clips, it therefore stores a summary of its
// gradient with offer(). A peer with a spike then calls wait(), which requests the others' summaries. An
// ordinary step has no messages, and a spike takes one round trip. In a large run, a peer asks a fixed sample
// of the others, which bounds its traffic and connections.
//
// In a synchronous run, a peer answers once it has made the same clipping call. It answers that it has no
// gradient once it has passed that point without the call: at the end of the step, or at a barrier, where it
// may be waiting for the requesting peer. The answer thus does not depend on timing. However, this class
// cannot see the collectives of other libraries. A peer that enters one instead of clipping looks like a slow
// peer, and only the timeout ends that wait.
//
// Other runs have no common step, so peers answer with their latest gradient. wait() returns when half of
// them have, or after the duration of one step. It does not wait again for a peer that still owes an answer.
//
// The session's background thread may call receive() and answer(), so their caller must hold the lock of
// Group::exclude_background(). The other methods are for the training thread, and take it themselves. All
// errors are those of the Group or of `poll`, such as the loss of a peer.
#pragma once

#include <compare>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "runtime/session/session.h"

namespace gossamer {

namespace wire {
class StatisticsMessage;
}

class NormExchange {
 public:
  struct Outcome {
    std::optional<double> squared_norm = {};  // empty if nothing is known about the others' gradients
    std::vector<PeerId> timed_out = {};       // the peers of a synchronous run that have not answered
  };

  // `session` must outlive this object. `poll` must pass new messages to receive(), and then call answer().
  NormExchange(ExchangeSession& session, bool elastic, std::function<Result<>()> poll)
      : session_(session), elastic_(elastic), poll_(std::move(poll)) {}

  // Keeps a result of BatchStatistics::summarize() for others. `name` identifies the call within `step`.
  Result<> offer(std::uint64_t step, const std::string& name, std::string summary);
  // Waits for the others' gradients of the call that was just offered. Whenever `timeout` expires, later
  // calls use a shorter one, because a script that has caused a timeout will probably do so again.
  Result<Outcome> wait(const Clock& clock, Duration timeout);

  // Call before anything within a step that all peers do, and that may wait for another process.
  Result<> enter_barrier();
  // Counts the session's own collectives as barriers. Call it while the session waits.
  void count_collectives();
  // Call before the exchange that ends `step`. `compute_time` is the duration of that step, without waits.
  Result<> end_step(std::uint64_t step, Duration compute_time);
  // Call after the last step.
  Result<> finish();

  // Stores the requests and answers in a message, and ignores its other entries.
  void receive(PeerId from, const wire::StatisticsMessage& message);
  // Answers the stored requests that this peer can answer by now. Does not wait.
  Result<> answer();

 private:
  // How far a peer has come.
  struct Position {
    // With fixed membership, this counts from the start of the session, so loading a checkpoint never repeats
    // it.
    std::uint64_t step = 0;
    std::uint64_t barriers = 0;  // within that step

    auto operator<=>(const Position&) const = default;
  };

  struct Offer {
    Position position;
    std::string name;
    std::string summary;
  };

  struct Request {
    std::uint64_t number = 0;
    Position position;
    std::string name;
  };

  std::vector<PeerId> partners() const;
  const Offer* find(const Request& request) const;
  Result<> send_request(PeerId to, const Offer& own);
  // An answer without a summary says that this peer has finished.
  Result<> send_answer(PeerId to, const Request& request, const std::optional<std::string>& summary);

  ExchangeSession& session_;
  const bool elastic_;
  const std::function<Result<>()> poll_;
  Position position_;
  std::uint64_t collectives_ = 0;  // those that have been counted as barriers
  bool finished_ = false;
  std::deque<Offer> offers_;            // oldest first
  std::map<PeerId, Request> requests_;  // unanswered

  std::uint64_t number_ = 0;                              // of this peer's latest request
  std::uint32_t view_ = 0;                                // the membership view at that request
  std::set<PeerId> silent_;                               // the peers that owe an answer
  std::map<PeerId, std::optional<std::string>> answers_;  // a peer that has finished has no value
  Duration last_compute_time_{};
  Duration step_time_{};
  int expiries_ = 0;
};

}  // namespace gossamer
