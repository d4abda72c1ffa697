// Makes the processes of a node join, pause and leave an elastic run together.
//
// A node is a peer that consists of several processes, usually one per GPU. Each process exchanges one slice
// of the model, in a session with the processes that have the same local rank in the other nodes. These
// sessions run the membership protocol independently of each other.
//
// A node that fails disappears from all sessions, though maybe a round apart. That is harmless, because
// gossip averages each element of the model separately. A node that joins, however, must enter all sessions
// at the same step, with slices that come from one step. Its leader (local rank 0) arranges that:
//
//   1. The leader connects to the run, and each member tells it where that member's processes listen. The
//      first one to answer becomes the "donor", or on slow links the one with the fastest uplink. The other
//      processes connect to their counterparts in the donor, and each asks its own for the training state.
//   2. The donor sends the state at the first step boundary at which all of its processes have a request.
//   3. Once all processes have the state, the leader applies for membership. It is admitted one step later
//      than would be possible, so that every member reaches a step boundary first.
//   4. The other processes apply for the same step. The members wait at that boundary until they have.
//
// If the donor fails, or the steps differ after all, the whole node leaves and tries again.
//
// Call connect(), start the session, and call confirm_start(). Then call poll() between steps. All processes
// of the node must make the calls that return a Result. Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/session/session.h"

namespace gossamer {

namespace wire {
class NodeBoundaryReport;
class NodeRoute;
}  // namespace wire

class NodeMembership {
 public:
  // Creates this process's session, and keeps ownership of it.
  using Join = std::function<Result<ExchangeSession*>(SessionOptions)>;

  // `life` must outlive this object, and this object must outlive the sessions.
  NodeMembership(WorkerEnv env, LifeCycle& life) : env_(env), life_(life) {}

  // Calls `join` with this process's version of `options`, first in the leader and then in the others. After
  // an error, only some processes may have a session. Errors: evicted if the node must try again; timed_out.
  Result<> connect(SessionOptions options, const Join& join);
  // Call after ExchangeSession::start() has succeeded. Checks that all processes were admitted at the same
  // step. Errors: evicted if the node must try again.
  Result<> confirm_start(const ExchangeSession& session);
  // Takes the place of ExchangeSession::poll() between steps. Also serves as a donor, and passes a stop
  // request of one process on to all. A node that has formed the run again after all members were lost waits
  // here for a quorum of the former members.
  Result<> poll(ExchangeSession& session);
  // If a collective call has found one process evicted, makes all of them behave as evicted. The others would
  // otherwise go on to calls that differ from those of the remaining members.
  Result<> share_eviction(Group& group);
  // Stops offering this node as a donor, until the next poll().
  void withdraw_state_offer(ExchangeSession& session) const { set_state_offer(session, false); }

  // The number of members in the leader's session, as of the last poll().
  std::size_t member_count() const { return member_count_; }
  // Whether any process had a stop request at the last poll().
  bool stop_agreed() const { return stop_agreed_; }

 private:
  Result<> combine_former_runs(FormerRun& own) const;
  Result<std::vector<std::string>> gather_addresses(const std::string& own) const;

  // The leader's part of connect().
  Result<wire::NodeRoute> find_route(ExchangeSession& session, bool is_rejoining,
                                     const std::vector<std::string>& listeners) const;
  Result<wire::NodeRoute> find_donor(Group& group, bool is_rejoining) const;
  // The part of the other processes.
  Result<> follow_route(const wire::NodeRoute& route, SessionOptions options, const Join& join) const;

  Result<ViewStart> agree_on_start(std::uint64_t state_step) const;
  Result<> compare_admissions(const ViewStart& own) const;
  void set_state_offer(ExchangeSession& session, bool offers) const;
  Result<wire::NodeBoundaryReport> make_report(ExchangeSession& session);
  bool awaits_quorum(ExchangeSession& session);

  const WorkerEnv env_;
  LifeCycle& life_;
  std::vector<std::string> addresses_;  // host:port of each process; empty if this node cannot be a donor
  PeerId donor_ = 0;
  std::size_t member_count_ = 1;
  bool stop_agreed_ = false;

  // On the leader, while it waits for the members of the run that it has formed again.
  std::optional<std::vector<PeerId>> former_members_;
  std::optional<Time> awaiting_since_;  // the first call of awaits_quorum() for them
};

}  // namespace gossamer
