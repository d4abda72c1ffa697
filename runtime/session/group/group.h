// The peers of a run: who they are, and messages and collectives on bytes between them. It plays the role of
// an MPI communicator for everything but the model, such as metrics and the coordination of checkpoints.
//
//   Group& group = session.group();
//   auto values = group.all_gather(own_value);  // all peers call it, and it blocks
//   group.send(0, "topic", bytes);              // does not block
//   for (auto& [sender, bytes] : group.receive("topic")) ...
//
// Ranks run from 0 to size() - 1. With fixed membership, every rank is a member, and the loss of one is an
// error. In an elastic run, the current members form a numbered view. A peer that the others have removed
// from the view is evicted, and may join again with a new session. The accessors describe the run as of the
// last session call that handled events.
//
// An ExchangeSession owns its group. Not thread-safe, except as described at serve_in_background(). After an
// error other than invalid_argument or not_found, the session is unusable.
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

#include "runtime/control/control.h"
#include "runtime/session/data_plane/position.h"
#include "runtime/session/data_plane/session_options.h"

namespace gossamer {

class CallChecker;
class Collectives;
class DataPlane;
class Messenger;
class PeerTracker;
class WaitLoop;
struct SessionWorld;

class Group {
 public:
  // The references must outlive this object.
  Group(const SessionWorld& world, SessionPosition& position, Messenger& messenger, const DataPlane& data,
        PeerTracker& peers, CallChecker& calls, WaitLoop& wait, Collectives& collectives);
  Group(const Group&) = delete;
  Group& operator=(const Group&) = delete;

  PeerId rank() const;
  std::size_t size() const;                    // the number of ranks, including absent ones
  const std::string& host(PeerId peer) const;  // host name
  std::string_view backend() const;            // the transport backend in use
  // A random number that all peers of this start of the job share.
  std::uint64_t rendezvous_id() const;
  // The parameter server, if the algorithm has one whose model is the result of the run.
  std::optional<PeerId> server() const;

  // Whether this peer connected to a run that was already in progress. It stays true after the admission.
  bool joining() const;
  // If the run has finished while this peer was waiting to be admitted, closes the control plane and fails
  // with Errc::finished. Otherwise it does nothing.
  Result<> leave_if_run_missed();

  bool member(PeerId peer) const;  // whether the peer is currently a member
  std::vector<PeerId> members() const;
  std::size_t member_count() const;
  // Numbers the successive processes that have had a rank. After a restart, it stays that of the old process
  // for as long as that one is a member.
  Incarnation incarnation(PeerId peer) const;
  bool alive(PeerId peer) const;  // also true for a peer that is joining
  // The sequence number of the latest view. It increases whenever the membership changes.
  std::uint32_t view() const;
  // The peer that aggregates metrics: rank 0, or its successor after a failure. Empty on a joining peer
  // before ExchangeSession::start().
  std::optional<PeerId> aggregator() const;
  // Where the peer's control plane listens.
  std::string address(PeerId peer) const;
  // What a new session needs to rejoin this run (SessionOptions::former_run). Call it before
  // ExchangeSession::abort().
  FormerRun former_run() const;

  // Collectives on host memory of any size, available until ExchangeSession::leave(). All peers must make the
  // same calls in the same order; a mismatch fails with invalid_argument, at the latest after timeouts.stall.
  //
  // In an elastic run, members must make each collective call after the same number of steps. It covers the
  // members that survive it. Until a joining peer has completed a step, its calls cover only itself. So do
  // those of an evicted peer.
  Result<> barrier();
  // Copies the root's bytes into the equally sized buffers of all other peers, using constant extra memory.
  // Errors: not_found on all members if the root is absent or fails; the session remains usable.
  Result<> broadcast(std::span<std::byte> bytes, PeerId root);
  // Returns every peer's bytes by rank. Sizes may differ. The entries of absent peers are empty.
  Result<std::vector<std::string>> all_gather(std::string_view bytes);

  // Set once a collective has covered only this peer because it was evicted. Such a call succeeds, so check
  // this before relying on its result.
  const std::optional<Error>& isolation() const { return isolation_; }
  // Makes a member of an elastic run behave as if it had been evicted, and the others continue without it.
  void isolate(const std::string& reason);

  // For asynchronous peers that share their work: adds `offset` to this peer's number of steps wherever it is
  // compared with those of the others, as for the collectives of an elastic run.
  void set_step_offset(std::int64_t offset);
  // The number of collective calls of the session that this peer has begun.
  std::uint64_t collectives_begun() const;
  // Makes errors about mismatched collectives name the program's call, such as "averaged_model()", instead of
  // the collectives that implement it. An empty name restores those.
  void set_caller(std::string name);

  // Sends `bytes` to the peers in `send_to` over the data plane, and returns what those in `receive_from`
  // sent. All peers must make each call, but wait only for the listed ones. If the lists do not match, this
  // or a later call fails with invalid_argument, at the latest finish(). Requires fixed membership.
  Result<std::map<PeerId, std::string>> send_receive(std::string_view bytes, std::span<const PeerId> send_to,
                                                     std::span<const PeerId> receive_from);

  // Collective. Times transfers between all pairs of peers, disjoint pairs concurrently. All peers get the
  // same result, with the link from i to j at [i * size() + j]. Requires fixed membership.
  Result<std::vector<LinkEstimate>> measure_links();

  // Sends an application message. In an elastic run, messages to failed peers are dropped.
  // `to` may be kAllPeers; see Control::send() for the guarantees of a broadcast.
  Result<> send(PeerId to, std::string_view topic, std::string bytes);
  // Returns the pending messages of a topic with their senders.
  std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic);

  // Sends an application message once to every peer that is joining now or later, even while the program
  // computes. It replaces the earlier greeting of that topic. Empty bytes only withdraw that one.
  void greet_joiners(std::string_view topic, std::string bytes);

  // Blocks until `done` returns true or `deadline` has come, while still responding to peers. Polls `done` on
  // events and every 100 ms.
  Result<> wait(const std::function<bool()>& done, std::optional<Time> deadline = {});

  // Makes another thread call `handler` about every 50 ms during training, so that this peer can answer
  // messages while its program computes or is blocked elsewhere. Simulations have no such thread. The handler
  // may call receive(), send() and the accessors of this class, and must stay valid as long as the session.
  // Call it before ExchangeSession::start().
  void serve_in_background(std::function<void()> handler);
  // Keeps all such handlers from running. The lock is recursive.
  [[nodiscard]] std::unique_lock<std::recursive_mutex> exclude_background() const;

  // For the session and its components only.

  // The slash separates application topics from the session's own.
  static std::string application_topic(std::string_view topic) { return "/" + std::string(topic); }

  // Whether a collective has failed only because this peer was evicted during training, which isolation()
  // then records. The caller completes the collective alone. The next step reports the eviction, because only
  // there can the program replace its state and rejoin.
  template <class T>
  bool is_isolated(const Result<T>& result) {
    return !result && is_isolated_by(result.error());
  }
  // Fails with `code` in an elastic run. `operation` is the subject of the message.
  Result<> require_fixed(std::string_view operation, Errc code) const;

 private:
  bool is_isolated_by(const Error& error);
  Result<> check_collective(std::string_view call) const;
  Result<> check_rank(PeerId peer) const;
  Result<> check_neighbours(std::string_view list, std::span<const PeerId> ranks) const;

  const SessionWorld& world_;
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
