// Adds up the peers' values (gossip/update/reducible.h) over the control plane, while they train.
//
// The members form a ring, and each needs the sum over the n - 1 before it. A peer that knows the sum over
// the m before it sends that m places ahead, which doubles m for the receiver. If it includes its own message
// and sends one place further, m becomes 2m + 1. The binary digits of n - 1 select between the two, so a sum
// takes ceil(log2(n)) stages of one message each, on any graph. Peers that have finished or have no values in
// a step still pass on those of the others.
//
// A synchronous run uses each sum a fixed number of steps later, by when it has normally arrived. If not, the
// peer asks for it and waits, so the result does not depend on timing. Other runs never wait, and add up the
// latest messages that have arrived. There, the last message of a finished peer counts until all others have
// reached its step, so that being slow does not change the weight of a peer's data.
//
// receive() and advance() require Group::exclude_background(). The other methods take it themselves.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "gossip/update/reducible.h"
#include "runtime/session/session.h"

namespace gossamer {

namespace wire {
class ReductionStage;
}

// The current members and this peer, by rank.
std::vector<PeerId> sampling_members(const ExchangeSession& session);
// Whether peers compare values of the same step, and wait for them if necessary.
bool samples_are_aligned(const ExchangeSession& session);

class AsyncAllReduce {
 public:
  // Tells apart the instances that share a topic. The values are part of the protocol.
  enum class Series : std::uint8_t { batch_statistics = 1, gradient_samples = 2 };
  // Delivers an encoded wire::StatisticsMessage.
  using Send = std::function<Result<>(PeerId to, std::string message)>;

  // `session` must outlive this object, and `elastic` says whether its membership can change. `add` sums two
  // messages. `poll` must pass the incoming messages of `series` to receive(), and then call advance().
  // Without `send`, messages go to Group::send() under kTrainingTopic.
  AsyncAllReduce(ExchangeSession& session, bool elastic, Series series, Reducible::Add add,
                 std::function<Result<>()> poll, Send send = {})
      : session_(session),
        elastic_(elastic),
        series_(series),
        add_(add),
        poll_(std::move(poll)),
        send_(std::move(send)) {}

  // Sends the new values. Call it before the exchange of the model that ends `step`.
  //
  // A message costs far more than its bytes. If the peers stay within one step of each other, the lag allows
  // them to send `in_pairs`: only during this call in even steps, and whenever another peer asks.
  Result<> begin(Reducible& reducible, std::uint64_t step, bool in_pairs = false);
  // Whether the last begin() has done so, which requires a synchronous run with fixed membership.
  bool sends_in_pairs() const { return holds_; }
  // Passes on the sums that are due. Call it after that exchange.
  Result<> end(Reducible& reducible, std::uint64_t step);
  // Call after the last step.
  Result<> finish(const Reducible& reducible, std::uint64_t steps);

  // Whether a message belongs to this instance's series and is valid.
  bool accepts(const wire::ReductionStage& message) const;
  // Stores a partial sum, or notes a request for one. REQUIRES: accepts(message).
  void receive(const wire::ReductionStage& message);
  // Sends whatever has become possible.
  Result<> advance();

 private:
  using Key = std::pair<std::uint32_t, std::uint64_t>;  // the epoch, and the step if that is aligned

  // The sum over some peers.
  struct Part {
    std::uint32_t training = 0;  // those that had not finished
    std::string message = {};
    std::uint64_t slowest = std::numeric_limits<std::uint64_t>::max();  // the lowest step of those
  };

  struct Stage {
    PeerId to = 0, from = 0;
    bool includes_own = false;
  };

  struct Reduction {
    std::optional<Part> own;
    std::map<std::size_t, Part> received;  // by stage
    std::vector<Part> sums = {Part()};     // over the peers before this one, after each number of stages
    std::size_t sent = 0;                  // stages
    bool wanted = false, requested = false;
  };

  Key key(std::uint64_t step) const { return {*epoch_, samples_are_aligned(session_) ? step : 0}; }
  Part add(const Part& first, const Part& second) const;
  void withdraw_if_overtaken();
  std::uint64_t lag(std::uint64_t step) const;
  void follow_epoch();
  void contribute(const Reducible& reducible, std::uint64_t step);
  Result<> advance(const Key& key, Reduction& reduction);
  Result<> send(PeerId to, const Key& key, std::size_t stage, const Part* part);
  const Part* result(std::uint64_t step) const;

  ExchangeSession& session_;
  const bool elastic_;
  const Series series_;
  const Reducible::Add add_;
  const std::function<Result<>()> poll_;
  const Send send_;
  std::optional<std::uint32_t> epoch_;  // changes with the view, and when the run goes back to a checkpoint
  std::uint32_t rewinds_ = 0;
  std::size_t members_ = 0;
  std::vector<Stage> stages_;
  std::map<Key, Reduction> reductions_;
  Key oldest_;                          // messages about earlier reductions are no longer needed
  std::uint64_t first_ = 0, last_ = 0;  // the steps that this peer has taken part in
  std::uint64_t interrupted_ = 0;       // the last step before the latest change of the epoch
  bool finished_ = false;
  bool holds_ = false;  // only the reductions that a peer has asked for may send
};

}  // namespace gossamer
