// Group tells a program which peers take part in its training run, and lets it exchange bytes with them, such
// as metrics or the messages that coordinate a checkpoint. It is similar to an MPI communicator. A peer is
// one replica of the model, and is identified by its rank, from 0 to size() - 1.
//
// Each peer has an ExchangeSession (runtime/session/session.h), which owns the Group. Below, start(), poll(),
// finish(), leave() and abort() are methods of that session, and a step is one iteration of the training
// loop. Typical use, without error handling:
//
//   Group& group = session.group();
//   auto values = group.all_gather(own_value);  // all peers call it, and it blocks
//   group.send(0, "topic", bytes);              // does not block
//   session.poll();                             // fetches the messages that have arrived
//   for (auto& [sender, bytes] : group.receive("topic")) ...
//
// Membership: the members are the peers that currently take part in training. With fixed membership, every
// rank is a member, and the loss of one is an error. In an elastic run, the others continue, and peers may
// connect while the run is in progress. Such a peer is "joining" until the members admit it, which it waits
// for in start(). A peer that has lost its membership is "evicted", and may join again with a new session.
//
// Peers communicate in two ways. The control plane carries messages and detects failures. The data plane
// carries models and other bulk data. The session handles news from the control plane in poll(), during steps
// and while a call blocks. Only then do member(), alive(), view() and similar accessors change.
//
// Errors: a call with an invalid rank or at the wrong time fails with invalid_argument and leaves the session
// usable. That code is also used for collective calls that do not match, which are fatal. After these and all
// other errors, unless the method says otherwise, call abort() and stop using the session.
//
// Not thread-safe, except as described at protocols().
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/message_bytes.h"
#include "gossip/view.h"
#include "runtime/control/control.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/group/data_plane/transfer_tracker.h"
#include "runtime/group/protocol_driver.h"
#include "runtime/group/small_values.h"

namespace gossamer {

class CallChecker;
class Collectives;
class DataPlane;
class Messenger;
class PeerTracker;
class WaitLoop;
struct ArrivedMessage;
struct SessionEnv;

class Group {
 public:
  // The references must outlive this object.
  Group(const SessionEnv& env, SessionPosition& position, Messenger& messenger, const DataPlane& data,
        PeerTracker& peers, CallChecker& calls, WaitLoop& wait, Collectives& collectives);
  Group(const Group&) = delete;
  Group& operator=(const Group&) = delete;

  // host(), incarnation(), alive() and address() require peer < size(), and do not check it.

  PeerId rank() const;
  std::size_t size() const;                    // the number of ranks, including those that are not members
  const std::string& host(PeerId peer) const;  // host name
  std::string_view backend() const;            // the name of the data plane's transport
  // A random number drawn at the rendezvous, when the initial peers found each other. All peers share it.
  std::uint64_t rendezvous_id() const;
  // The rank of the parameter server, a central peer whose model is the result of the run. Empty if the
  // algorithm has none.
  std::optional<PeerId> server() const;

  // The lowest rank that was there when this peer connected, normally 0. At the start of a run, all peers
  // agree on it. It provides the initial model, and is the first metrics aggregator.
  PeerId root() const;

  // Whether this peer connected to a run that was already in progress. Remains true after it is admitted.
  bool joining() const;
  // If the run has finished while this peer was waiting to be admitted, ends the session and fails with
  // Errc::finished. Otherwise does nothing. start() and wait() make this check themselves.
  Result<> leave_if_run_missed();
  // Whether the run has failed because the training of another peer has diverged.
  bool ended_by_divergence() const;
  // Whether a call has failed because the peers have made different collective calls.
  bool has_mismatched_calls() const;

  bool member(PeerId peer) const;  // whether the peer is currently a member
  std::vector<PeerId> members() const;
  std::size_t member_count() const;
  // The sorted ranks of the last ExchangeSession::exclude(), and whether they include this peer.
  const std::vector<PeerId>& excluded() const;
  bool is_excluded() const;
  // An incarnation numbers the successive sessions that have had a rank, starting at 1. Returns the one that
  // is a member, even if its successor has already connected. If none is, returns the latest known one.
  Incarnation incarnation(PeerId peer) const;
  // Whether the peer has connected and is not known to have failed or left. A failed peer remains a member
  // until the others have agreed to remove it.
  bool alive(PeerId peer) const;  // also true for a peer that is joining
  // The number of the latest view, which is the list of members that the peers have agreed on. It increases
  // when the members or the usable links between them change. Always 0 with fixed membership.
  std::uint32_t view() const;
  // The peer that aggregates metrics, normally rank 0. If it ceases to be a member, the remaining member with
  // the lowest rank takes over. Empty on a joining peer before start().
  std::optional<PeerId> aggregator() const;
  // Where the peer's control plane listens: "host:port", or "host:port/slot" if processes share the port.
  std::string address(PeerId peer) const;
  // Returns the value for SessionOptions::former_run with which a new session can rejoin this run after an
  // eviction. Call it before abort().
  FormerRun former_run() const;

  // barrier(), broadcast() and all_gather() are collectives: blocking calls that all peers must make in the
  // same order. They take host memory of any size, and may also be called before start() and between finish()
  // and leave(). Calls that do not match fail with invalid_argument. A skipped call may be detected only
  // after a peer has waited for SessionOptions::exchange.timeouts.stall. That is not a time limit: a call
  // keeps waiting for a peer that is merely slow.
  //
  // Peers must also make each call after the same number of steps, unless the algorithm is asynchronous and
  // the membership is fixed. In an elastic run, a call completes without the members that fail during it. A
  // peer that joins a run in progress is the only participant in its own calls until its first step begins.
  // The same holds for a peer that is evicted during training; see isolation().

  // Blocks until all participants have called it, and their earlier ScriptMessages have arrived. It
  // matches only a barrier with the same `name`.
  Result<> barrier(std::string name = "barrier()");
  // Copies the bytes of peer `root` into the equally sized buffers of all other participants, using constant
  // extra memory. In an elastic run, fails with not_found if the root is not a participant, or fails before
  // all have the data. The session then remains usable, but `bytes` may have been partly overwritten.
  Result<> broadcast(std::span<std::byte> bytes, PeerId root);
  // Returns every peer's bytes, indexed by rank. Sizes may differ. The entries of peers that did not
  // participate are empty.
  //
  // With `omits_repeats`, which all peers must pass or none, an entry may also be empty because a lower rank
  // has the same bytes. Where most peers agree, each then receives few entries, however many peers there are.
  Result<std::vector<std::string>> all_gather(std::string_view bytes, bool omits_repeats = false);
  // The same for values that may hold tensors. All peers must pass the same `small`, and `omits_repeats`
  // requires SmallValues::uncounted.
  Result<std::vector<MessageBytes>> all_gather_pieces(const MessagePieces& value, bool omits_repeats,
                                                      SmallValues small);

  // Holds an Errc::evicted error once a collective has found that this peer was evicted during training, or
  // isolate() has been called. It is never cleared. Such a collective succeeds without the other peers,
  // except for a broadcast() from another root, so check this before relying on a result.
  const std::optional<Error>& isolation() const { return isolation_; }
  // Makes a member of an elastic run behave as if it had been evicted: sets isolation(), and sends `reason`
  // to the other peers, which continue without it. Does nothing if isolation() is already set.
  void isolate(const std::string& reason);

  // Sets the offset that is added to this peer's number of steps when it is compared with those of other
  // peers, as in the collectives of an elastic run. This lets asynchronous peers, which take steps at their
  // own pace, use a common step number (see runtime/coordination/progress/job_progress.h). start() resets it
  // to 0.
  void set_step_offset(std::int64_t offset);
  // Optional, but all peers must do the same. Declares that the next step begins, and that the collectives
  // which follow the previous one are over. An elastic run admits a peer only at a step that no member has
  // begun, and the peer takes part in all collectives from then on. Without this call, it does so from the
  // end of that step on, or from its first exact average.
  void begin_step();
  // How far this peer's loop has come; see position.h. Protocol::answer() may call this and the next method.
  std::uint64_t loop_position() const;
  // Identifies the latest reduction that this peer has begun. In an elastic run, every collective has one.
  CallId last_collective() const;
  // The number of collective calls that this peer has begun, including the session's own, such as start() and
  // ExchangeSession::average().
  std::uint64_t collectives_begun() const;
  // Sets the name under which later collectives appear in errors about mismatched calls. Use it to show the
  // function that the program called, such as "averaged_model()". An empty name restores the default names.
  void set_caller(std::string name);

  // Sends `message` to the peers in `send_to` over the data plane, and returns what those in `receive_from`
  // sent. All peers must make each call, but each waits only for those that it lists. Neither list may
  // contain duplicates or this peer. Peer A must have B in `send_to` exactly if B has A in `receive_from`.
  // Otherwise this or a later call, at the latest finish(), fails with invalid_argument.
  // Requires fixed membership. Call it between start() and finish().
  Result<std::map<PeerId, MessageBytes>> send_receive(const MessagePieces& message,
                                                      std::span<const PeerId> send_to,
                                                      std::span<const PeerId> receive_from);

  // A collective that measures the latency and throughput of the data plane between all pairs of peers. All
  // peers get the same result, with the link from i to j at [i * size() + j].
  // Requires fixed membership. Call it between start() and finish().
  Result<std::vector<LinkEstimate>> measure_links();

  // For showing a series of collectives to the user as one transfer.
  TransferTracker& transfer_tracker() const;

  // Queues a message on the control plane without blocking. `topic` is a name of the caller's choice, which
  // the recipient passes to receive(). Messages to one peer, which may be this one, arrive in order.
  //
  // `to` may be kAllPeers. Such a message is not ordered with direct ones, and a later one with the same
  // sender and topic may replace it; see Control::send().
  //
  // Fails with invalid_argument if `to` is out of range, `topic` exceeds 254 bytes, or `bytes` exceeds 4 GiB
  // (64 KiB for kAllPeers). The message is dropped if the recipient has failed or left.
  Result<> send(PeerId to, std::string_view topic, std::string bytes);
  // Removes and returns the messages of `topic` that the session has already fetched, with their senders.
  // Does not fetch or wait for new ones. To wait for a message, call this from the condition of wait().
  std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic);
  // The same, with the times of their arrival. The session also fetches messages while the caller computes.
  std::vector<ArrivedMessage> receive_with_times(std::string_view topic);

  // Sets a message that is sent once to every peer that is joining now or later, even while this program
  // computes. Those peers read it with receive(). A call with different bytes replaces the message of that
  // topic, and sends the new one to the peers that are still joining. Empty `bytes` stop further sending.
  void greet_joiners(std::string_view topic, std::string bytes);

  // Blocks until `done` returns true or the session's clock reaches `deadline`, and succeeds in both cases.
  // Meanwhile it fetches messages and responds to peers. Calls `done` on this thread, after events and at
  // least every 100 ms; `done` may call send() and receive(). Unlike a collective, it fails with
  // Errc::evicted if this peer is evicted.
  Result<> wait(const std::function<bool()>& done, std::optional<Time> deadline = {});
  // For how long the session's current call has been blocked, or zero. Requires exclude_background().
  Duration current_wait() const;

  // Runs the protocols with which this peer answers the others, also while its program computes. On the
  // background thread, they may call send(), receive(), greet_joiners() and the accessors from rank() to
  // address().
  ProtocolDriver& protocols() const;
  // Returns the lock of protocols(), which also keeps the background thread from handling membership changes.
  // Hold it to access data that Protocol::answer() uses, but not across start().
  [[nodiscard]] std::unique_lock<std::recursive_mutex> exclude_background() const;

  // For the session and its components only.

  // Returns the control-plane topic for a topic of send(). The prefix keeps it apart from the session's own.
  static std::string application_topic(std::string_view topic) { return "/" + std::string(topic); }

  // Returns true, and sets isolation(), if `result` is Errc::evicted and this peer is training. The caller
  // should then complete its collective as the only participant. The next step reports the eviction, because
  // only there can the program replace its state and rejoin.
  template <class T>
  bool is_isolated(const Result<T>& result) {
    return !result && is_isolated_by(result.error());
  }
  // Fails with `code` in an elastic run, with a message saying that `operation` is not supported.
  Result<> require_fixed(std::string_view operation, Errc code) const;

 private:
  bool holds_back_messages() const;
  bool is_isolated_by(const Error& error);
  Result<> check_collective(std::string_view call) const;
  Result<> check_rank(PeerId peer) const;
  Result<> check_neighbours(std::string_view list, std::span<const PeerId> ranks) const;

  const SessionEnv& env_;
  SessionPosition& position_;
  Messenger& messenger_;
  const DataPlane& data_;
  PeerTracker& peers_;
  CallChecker& calls_;
  WaitLoop& wait_;
  Collectives& collectives_;
  std::optional<Error> isolation_;
};

}  // namespace gossamer
