// Sums small statistics (gossip/update/reducible.h) over all peers, without stopping the training for it.
// Each step starts one all-reduce on the control plane, whose result is used a few steps later:
//
//   all_reduce.begin(statistics, step);    // sends this step's values
//   ...                                    // the exchange of the model
//   all_reduce.end(statistics, step);      // gives `statistics` the sums of earlier steps
//
// The algorithm is recursive doubling. The n members form a ring, and each needs the sum over the n - 1
// before it. A peer that knows the sum over the m before it sends that m places ahead, which doubles m for
// the receiver. If it adds its own values and sends one place further, m becomes 2m + 1. The binary digits of
// n - 1 select between the two, so a sum takes ceil(log2(n)) stages of one message each, whatever the gossip
// topology. Peers that have finished, or have no values in a step, still forward those of the others.
//
// A synchronous run uses each sum after a fixed number of steps, called the lag. If the sum has not arrived
// by then, the peer requests it and waits, so the result does not depend on timing. Other runs never wait,
// and sum the latest messages that have arrived. There, the last message of a finished peer counts until all
// others have reached its step, so that a peer's speed does not change the weight of its data.
//
// The session's background thread may call receive() and advance(), so their caller must hold the lock of
// Group::exclude_background(). The other methods are for the training thread, and take it themselves. All
// errors are those of the Group or of `poll`, such as the loss of a peer.
#pragma once

#include <compare>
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

// Returns the ranks of the current members in ascending order. They always include this peer.
std::vector<PeerId> sampling_members(const ExchangeSession& session);
// Whether peers compare values of the same step, and wait for them if necessary.
bool samples_are_aligned(const ExchangeSession& session);

class AsyncAllReduce {
 public:
  // Tells apart the instances that share a topic. The values are part of the protocol.
  enum class Series : std::uint8_t {
    batch_statistics = 1,
    gradient_samples = 2,
    second_moments = 3,
    sample_means = 4,
  };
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
  // A small message costs far more than its bytes. With `in_pairs`, the messages of two steps therefore leave
  // together: during this call in even steps, or earlier if another peer requests them. Set it only if the
  // peers stay within one step of each other, so that the sums still arrive within the lag.
  Result<> begin(Reducible& reducible, std::uint64_t step, bool in_pairs = false);
  // Whether the last begin() has honoured `in_pairs`, which requires a synchronous run with fixed membership.
  bool sends_in_pairs() const { return holds_; }
  // Gives `reducible` the sums whose lag has passed, and may wait for them. Call it after the exchange.
  Result<> end(Reducible& reducible, std::uint64_t step);
  // Call after the last of this peer's `steps`. From then on, advance() only forwards the others' values.
  Result<> finish(const Reducible& reducible, std::uint64_t steps);

  // Whether a message belongs to this instance's series and is valid.
  bool accepts(const wire::ReductionStage& message) const;
  // Stores a partial sum, or notes a request for one. REQUIRES: accepts(message).
  void receive(const wire::ReductionStage& message);
  // Sends every stage whose inputs have arrived. Does not wait.
  Result<> advance();

 private:
  // Identifies one all-reduce.
  struct Key {
    std::uint32_t epoch = 0;
    std::uint64_t step = 0;  // 0 unless samples_are_aligned()

    auto operator<=>(const Key&) const = default;
  };

  // The sum over some peers.
  struct Part {
    std::uint32_t training = 0;  // those that had not finished
    std::string message = {};
    std::uint64_t slowest = std::numeric_limits<std::uint64_t>::max();  // the lowest step of those
  };

  struct Stage {
    PeerId to = 0;
    PeerId from = 0;
    bool includes_own = false;
  };

  struct Reduction {
    std::optional<Part> own;
    std::map<std::size_t, Part> received;  // by stage
    std::vector<Part> sums = {Part()};     // over the peers before this one, after each number of stages
    std::size_t sent = 0;                  // the number of stages
    bool wanted = false;                   // this peer or another is waiting for it
    bool requested = false;                // this peer has asked for its missing stages
  };

  Key key(std::uint64_t step) const { return {*epoch_, samples_are_aligned(session_) ? step : 0}; }
  Part add(const Part& first, const Part& second) const;
  void withdraw_if_overtaken();
  std::uint64_t lag(std::uint64_t step) const;
  void follow_epoch();
  void skip_steps_before_admission();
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
  Key oldest_;                     // messages about earlier reductions are no longer needed
  std::uint64_t first_ = 0;        // the first step of a peer that has joined a run in progress
  std::uint64_t last_ = 0;         // the latest step that this peer has contributed to
  std::uint64_t interrupted_ = 0;  // the last step before the latest change of the epoch
  bool finished_ = false;
  bool holds_ = false;  // only the reductions that a peer has asked for may send
};

}  // namespace gossamer
