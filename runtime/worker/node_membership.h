// Makes the processes of a node join, pause and leave an elastic run together.
//
// Each process exchanges its slice in a session with those that have its local rank. These sessions run the
// membership protocol independently. A node that fails disappears from all of them, though maybe a round
// apart, which is harmless because mixing treats each element alone. A node that joins must enter all of them
// at the same step, with the state of one step. Local rank 0, the leader, decides:
//
//   1. The leader connects, and the members tell it at once where their processes listen. The first is the
//      donor, to which the other processes connect. All ask their counterpart in the donor for the state.
//   2. The donor sends the state at the first step boundary at which all of its processes have a request.
//   3. Once all processes have the state, the leader applies for membership. Its view begins one step later
//      than necessary, so every member reaches a step boundary first.
//   4. The other processes apply for the same step. The members wait for that at the boundary.
//
// If the donor fails, or the steps differ after all, the whole node leaves and tries again. See LocalGroup
// for how its processes agree on failures.
//
// All methods are collective within the node. Not thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "runtime/session/session.h"

namespace gossamer {

class PeerContext;

class NodeMembership {
 public:
  // `peer` must outlive this object.
  explicit NodeMembership(PeerContext& peer) : peer_(peer) {}

  // Sets the context's session. `join` creates it from this process's version of `options`. After an error,
  // only some processes may have a session.
  Result<> connect(SessionOptions options, const std::function<Result<>(SessionOptions)>& join);
  // Call after ExchangeSession::start() has succeeded. Errors: evicted if the node must try again.
  Result<> started();
  // Takes the place of ExchangeSession::poll() between steps. Also sends the state to joining nodes, and
  // agrees on stop requests. A node that has formed the run again waits here for a quorum of the former
  // members.
  Result<> poll();
  // Isolates all processes if a collective has found one of them evicted. The others would go on to calls
  // that differ from those of the members, whose results cover other nodes.
  Result<> share_eviction();
  // Not collective. Sets whether this node offers to be a donor, which poll() does unless the node stops.
  void offer_state(bool offers);

  // The leader's count, as of the last poll().
  std::size_t member_count() const { return member_count_; }
  // Whether any process had a stop request at the last poll().
  bool stops() const { return stops_; }

 private:
  struct Route;
  struct Report;

  Result<> combine_former_runs(FormerRun& own) const;
  Result<Route> find_route(const std::vector<std::string>& listeners);
  Result<Route> share_rendezvous(const std::vector<std::string>& listeners);
  Result<Route> find_donor();
  void follow(const Route& route, SessionOptions& options) const;
  Result<ViewStart> agree_on_start(std::uint64_t state_step);
  Result<Report> make_report();
  bool awaits_quorum();

  PeerContext& peer_;
  std::vector<std::string> addresses_;  // host:port of each process's session
  PeerId donor_ = 0;
  std::size_t member_count_ = 1;
  bool stops_ = false;
  // On the leader, while it waits for the members of the run that it has formed again.
  std::optional<std::vector<PeerId>> former_members_;
  std::optional<Time> last_progress_;
  std::uint64_t bytes_sent_ = 0;
};

}  // namespace gossamer
