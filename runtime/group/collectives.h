// Collective operations over all peers, or over the current members of an elastic run. This is the
// implementation that a session's components share; programs use Group, which also validates arguments.
//
// Each collective on bytes starts with a round trip to a coordinator on the control plane, which checks that
// all peers are in the same call. Bulk data is then relayed on the data transport without extra memory:
// a broadcast along a chain, or a binary tree if there are many receivers, and an all-gather by Bruck's
// algorithm. Averages use the engine (gossip/collectives/pipelined_all_reduce.h).
//
// Name the call with a CallChecker::Scope first. The methods block, and fail if a required peer is lost. Call
// them from the training thread, without the engine's lock.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "base/message.h"
#include "base/message_bytes.h"
#include "gossip/collectives/transfers.h"
#include "runtime/group/small_values.h"
#include "runtime/group/wait_loop.h"

namespace gossamer {

class Collectives {
 public:
  // The references must outlive this object. See SessionEnv for `size_multiplier`.
  Collectives(const SessionPosition& position, DataPlane& data, PeerTracker& peers, WaitLoop& wait,
              CallChecker& calls, double size_multiplier)
      : position_(position),
        data_(data),
        peers_(peers),
        wait_(wait),
        calls_(calls),
        size_multiplier_(size_multiplier) {}

  // Sets the order in which averages and broadcasts pass the ranks. An empty one is ascending. With fixed
  // membership, all peers must set the same one between the same calls. Otherwise the coordinator's counts.
  void set_order(std::vector<PeerId> order) { order_ = std::move(order); }

  // See the Group and ExchangeSession methods of the same names.
  Result<> barrier();
  Result<> broadcast(const Transfers::Buffers& buffers, PeerId root);
  Result<std::vector<std::string>> all_gather(std::string_view bytes);
  Result<std::vector<MessageBytes>> all_gather_pieces(const MessagePieces& own_value, bool omits_repeats,
                                                      SmallValues small);
  Result<> average(std::span<const float> input, std::span<float> mean);
  // Like average(), with at most the bytes of an fp32 all-reduce, unless the vector is too small for that to
  // matter. All peers must pass `means`, or none.
  Result<> average_weights(std::span<const float> input, std::span<float> mean,
                           std::optional<PartialMeans> means = {});
  // Like broadcast(), but leaves out each of the `parts` that is already equal on all peers.
  Result<> broadcast_parts(std::span<const Transfers::Buffers> parts, PeerId root);

  // Replaces `gradient` with the mean. Unless `contributes` is set, which only an elastic run may omit, this
  // peer's gradient counts as zero. All peers must pass the same format.
  Result<> average_gradient(VectorView gradient, const GradientFormat& format, bool contributes = true);
  // The same for a gradient that the backward pass is still computing, with fixed membership. The caller
  // passes on each finished part with PipelinedAllReduce::provide(). speculate() does not wait for the other
  // peers, which may not call it at all. If they later agree that all have completed their vectors, all call
  // end_speculation(). Otherwise they abort the average. REQUIRES: can_speculate().
  Result<> speculate(VectorView gradient, const GradientFormat& format);
  Result<> end_speculation();
  // False after speculate() until the next average has ended.
  bool can_speculate() const { return speculated_ <= ring_calls_; }

  // Sends `message` to the peers in `send_to`, and returns those of the ones in `receive_from`. All peers
  // must make this call, but each waits only for the listed ones. An elastic run skips peers that are absent
  // or fail. REQUIRES: the ranks are valid, distinct and not this peer's, and the lists of all peers match.
  //
  // With `enlarges_mailboxes`, later messages of the same size take one network trip, whatever the model's
  // size. The message is sent in at least `slices` payloads.
  Result<std::map<PeerId, MessageBytes>> send_receive(const MessagePieces& message,
                                                      std::span<const PeerId> send_to,
                                                      std::span<const PeerId> receive_from,
                                                      bool enlarges_mailboxes = false,
                                                      std::size_t slices = 1);

  // Gathers one Protocol Buffers message per rank. Those of absent peers have no fields set.
  template <class Proto>
  Result<std::vector<Proto>> all_gather_messages(const Proto& own) {
    GOSSAMER_TRY_ASSIGN(const std::vector<std::string> gathered, all_gather(own.SerializeAsString()));
    std::vector<Proto> messages;
    for (PeerId peer = 0; peer < gathered.size(); ++peer) {
      auto message = parse_message<Proto>(gathered[peer]);
      if (!message) return malformed_contribution(peer);
      messages.push_back(std::move(*message));
    }
    return messages;
  }

  // The traffic of SmallValues::counted so far. Any thread may call these.
  std::uint64_t counted_bytes_sent() const { return counted_bytes_sent_; }
  std::uint64_t counted_bytes_received() const { return counted_bytes_received_; }

  // Whether `condition` is true on at least one peer.
  Result<bool> any(bool condition);
  // Whether the buffers of all peers have the same hash. Peers that pass no buffers are left out.
  Result<bool> all_equal(const Transfers::Buffers& buffers);
  // A barrier that survives the failure of any member. Returns the largest `value`.
  Result<std::uint64_t> all_max(std::uint64_t value);

  using Contributions = ControlAllReduce::Values;
  // Combines the values of all participants. It may fail only because one of them is malformed.
  using Reducer = std::function<Result<std::string>(const Contributions&)>;
  // Sends a small `value` to the coordinator, which calls `reduce`, and returns the result on all peers.
  // Errors: invalid_argument if the peers are in different calls; corrupt.
  Result<std::string> all_reduce(std::string_view value, const Reducer& reduce);

 private:
  Result<> wait_for_view();
  Result<std::string> check_and_reduce(Contributions values, const Reducer& reduce) const;
  Result<> average_in_place(AverageTask whole, bool contributes = true);
  Result<> run_average(AverageTask task);
  Result<> begin_average(AverageTask task, Round number);
  Result<> end_average();
  Result<std::string> plan_average(const Contributions& attempts) const;
  Result<bool> try_average(AverageTask task);
  Result<bool> wait_for_average(LockedEngine engine, const WaitLoop::Condition& give_up = {});
  std::uint64_t hash(const Transfers::Buffers& buffers);
  Result<std::string> plan_broadcast(const Contributions& statuses, PeerId root) const;
  Result<bool> relay(const Transfers::Buffers& buffers, const std::vector<PeerId>& chain, std::uint32_t view);
  Result<std::string> plan_gather(const Contributions& values, bool omits_repeats) const;
  Result<std::string> exchange_gather_plan(const std::string& own, bool omits_repeats, SmallValues small);
  Result<bool> disseminate(const std::vector<PeerId>& ranks, const Transfers::Buffers& values,
                           std::size_t radix, std::uint32_t view);
  void receive_into(Engine& engine, PeerId from, Transfers::Tag tag, const Transfers::Buffers& buffers);
  bool is_present(const View& participants, PeerId peer) const;
  Result<> connect(PeerId peer);
  Result<> wait_for_transfers(LockedEngine engine, const std::vector<PeerId>& peers,
                              const WaitLoop::Condition& give_up);

  const SessionPosition& position_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  CallChecker& calls_;
  const double size_multiplier_;
  std::vector<PeerId> order_;
  // The numbers of the latest average that all peers took part in, and of the latest speculative one. They
  // tag the payloads. With fixed membership the former are even and the latter odd, so that an abandoned
  // speculation does not shift the numbering.
  Round ring_calls_ = 0;
  Round speculated_ = 0;
  CallId send_receive_id_;
  std::atomic<std::uint64_t> counted_bytes_sent_ = 0;
  std::atomic<std::uint64_t> counted_bytes_received_ = 0;
};

}  // namespace gossamer
