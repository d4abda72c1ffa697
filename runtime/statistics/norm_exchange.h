// Tells a peer with an unusually large gradient the norm of the current step's mean gradient.
//
// Every peer keeps the sketches of its recent gradients (gossip/update/batch_statistics.h), and sends one
// only on request. A calm step therefore has no messages, and a spike takes one round trip. In a large run, a
// peer asks a fixed sample of the others, which bounds its traffic and connections.
//
// In a synchronous run, a peer answers when it has made the same call, or has gone past the asker without
// making it: to the end of the step, or to a barrier, where it may be waiting for the asker. So the answer
// does not depend on timing. Only the collectives of other libraries are invisible. A peer that enters one
// instead of clipping looks like a slow one, and a long timeout ends that wait.
//
// Other runs have no common step, so peers answer with their latest gradient. The asker continues when half
// of them have, or after the time of one step, and does not wait for a silent peer again.
//
// receive() and answer() require Group::exclude_background(). The other methods take it themselves.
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
    std::vector<PeerId> timed_out = {};       // only in a synchronous run
  };

  // `session` must outlive this object. `poll` must pass new messages to receive(), and then call answer().
  NormExchange(ExchangeSession& session, bool elastic, std::function<Result<>()> poll)
      : session_(session), elastic_(elastic), poll_(std::move(poll)) {}

  // Keeps a result of BatchStatistics::summarize() for others. `name` identifies the call within `step`.
  Result<> offer(std::uint64_t step, const std::string& name, std::string summary);
  // Waits for the others' gradients of the call that was just offered. Each expiry shortens the later
  // timeouts, because a script that has caused one will probably do so again.
  Result<Outcome> wait(const Clock& clock, Duration timeout);

  // Call before anything within a step that all peers do, and that may wait for another process.
  Result<> enter_barrier();
  // Does that for the session's collectives. Call it from SessionObserver::waiting().
  void count_collectives();
  // Call before the exchange that ends `step`.
  Result<> end_step(std::uint64_t step, Duration compute_time);
  // Call after the last step.
  Result<> finish();

  // Stores the requests and answers in a message, and ignores its other entries.
  void receive(PeerId from, const wire::StatisticsMessage& message);
  // Sends the answers that have become possible.
  Result<> answer();

 private:
  struct Position {
    // With fixed membership, this counts from the start of the session, so loading a checkpoint never repeats
    // it.
    std::uint64_t step = 0;
    std::uint64_t barriers = 0;  // within that step

    auto operator<=>(const Position&) const = default;
  };

  struct Offer {
    Position position;
    std::string name, summary;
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
  std::uint32_t view_ = 0;                                // at that time
  std::set<PeerId> silent_;                               // they owe an answer
  std::map<PeerId, std::optional<std::string>> answers_;  // a peer that has finished has no value
  Duration last_compute_time_{}, step_time_{};
  int expiries_ = 0;
};

}  // namespace gossamer
