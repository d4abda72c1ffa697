// Owns the session through which this process communicates with the other peers of the run.
//
// A process that rejoins an elastic run closes its session and opens a new one. The other parts of the Worker
// therefore refer to this object, and ask it for the session whenever they need it.
//
// If several processes form one member of an elastic run (an "elastic node"), each has a session of its own.
// This class then keeps them consistent through a NodeMembership, so that its callers need not tell the two
// cases apart. The methods that are marked "collective" must be called by all processes of such a node.
//
// Not thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <optional>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/node_membership.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/session/session.h"

namespace gossamer {

class ProgressTable;
class Reporter;
class SafepointDriver;
class SampleExchange;

class RunConnection {
 public:
  // See the WorkerOptions of the same names.
  struct Options {
    SessionOptions session;
    Layout layout;
    std::function<Result<std::unique_ptr<ExchangeSession>>(SessionOptions, Layout)> join;
  };

  // The references must outlive this object. `reporter` observes every session.
  RunConnection(WorkerEnv env, Options options, LifeCycle& life, Reporter& reporter);
  ~RunConnection();

  // Collective. Blocks until this process has joined the run. `on_open` is called as soon as the session
  // exists, which in an elastic node may be the case even though the call fails later.
  // Errors: finished if the run has ended without this peer; those of ExchangeSession::join().
  Result<> open(const std::function<void()>& on_open);
  // Destroys the session, which frees its port and buffers. The next session will have the same rank.
  void close();
  bool is_open() const { return session_ != nullptr; }

  // While this is set, open() looks for the members of that run instead of starting a new one.
  void set_former_run(std::optional<FormerRun> former) { options_.session.former_run = std::move(former); }
  bool is_rejoining() const { return options_.session.former_run.has_value(); }

  // Whether this process has a member's state, but trains alone until it is admitted; see recovery.h.
  bool in_dry_run() const { return session_ && session_->admission().in_dry_run(); }
  // How many members were taking steps when this process received their state, or 0.
  std::size_t training_members() const { return training_members_; }
  void set_training_members(std::size_t count) { training_members_ = count; }

  // Whether to act on a stop request now. The processes of an elastic node do so at the same step boundary.
  bool acts_on_stop() const;
  // Adds `extension` to timeouts.hang, and returns the previous extension.
  Duration extend_hang_timeout(Duration extension) { return hang_extension_.exchange(extension); }

  // The remaining methods require is_open(). close() invalidates the references that they return.

  ExchangeSession& session() const { return *session_; }
  Group& group() const { return session_->group(); }
  SampleExchange& samples() const { return *samples_; }
  SafepointDriver& safepoints() const { return *safepoints_; }
  ProgressTable& peer_progress() const { return *peer_progress_; }

  // Whether this is the first process of Group::root(), which logs on behalf of the whole run.
  bool is_root() const { return group().rank() == group().root() && env_.node.is_leader(); }
  // Whether this peer is the one that aggregates the metrics.
  bool is_aggregator() const { return group().aggregator() == group().rank(); }
  // The number of members, which is equal in all processes of a node. A peer in its dry run counts itself.
  std::size_t member_count() const;

  // Collective, between steps. Handles membership events, and sends the training state to joining peers.
  Result<> poll();

  // These do nothing outside an elastic node. See the NodeMembership methods of the same names.
  Result<> confirm_start();
  Result<> share_eviction();
  void withdraw_state_offer();

 private:
  Result<> open_session(SessionOptions options);

  const WorkerEnv env_;
  Options options_;
  const LifeCycle& life_;
  Reporter& reporter_;
  std::size_t training_members_ = 0;
  std::atomic<Duration> hang_extension_{};         // read by the session's watchdog thread
  std::optional<NodeMembership> node_membership_;  // only in an elastic node
  std::unique_ptr<SampleExchange> samples_;
  std::unique_ptr<SafepointDriver> safepoints_;
  std::unique_ptr<ProgressTable> peer_progress_;
  std::unique_ptr<ExchangeSession> session_;  // last, because its threads use the members above
};

}  // namespace gossamer
