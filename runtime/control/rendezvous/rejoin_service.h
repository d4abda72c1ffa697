// Admits restarted peers to an elastic run in progress.
//
// Only the leader (the lowest live rank) admits peers, so that two processes cannot get the same
// incarnation. Other members redirect or relay to it. A request waits until the previous incarnation of its
// rank has departed. The peer then receives the roster, and its arrival is broadcast.
//
// If the leader dies right after an admission, its successor may assign the same incarnation again. That is
// harmless for the same process. If the processes differ, every MemberTable that sees both declares the
// incarnation dead, and both are evicted.
#pragma once

#include <string>
#include <vector>

#include "runtime/control/mesh/relay.h"

namespace gossamer::control {

// Returns the host:port at which the process at the other end of `client` can reach `member`.
std::string endpoint_for(const ControlLink& client, const wire::Member& member);
// Returns endpoints of a few other live peers, which the client can try if `primary` does not respond.
google::protobuf::RepeatedPtrField<std::string> fallbacks_for(const ControlLink& client,
                                                              const MemberTable& members, PeerId primary);

class RejoinService final : private ControlLink::Handler {
 public:
  RejoinService(MemberTable& members, PeerConnections& connections, Relay& relay, LinkPool& links,
                RateLimitedWarnings& warnings, Log& log)
      : members_(members),
        connections_(connections),
        relay_(relay),
        links_(links),
        warnings_(warnings),
        log_(log) {}

  // `local` is this peer's own Join, with which `join` must be compatible.
  void on_join(ControlLink& link, const wire::Join& join, const wire::Join& local);
  // Admits or redirects waiting peers, in arrival order. Call after membership changes.
  void process_waiting();
  // Repeats the Waiting reply, which serves as a heartbeat. Call once per heartbeat interval.
  void tick();
  // Tells the waiting peers that the run has completed.
  void reject_waiting();
  void close_all();

 private:
  struct Request {
    LinkPtr link;
    wire::Join join;
  };

  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  bool try_admit(const Request& request);
  Result<std::string> choose_address(const Request& request) const;
  std::string wait_reason(const wire::Join& join) const;
  void send_waiting(const Request& request);
  void send_roster(PeerId rank, const Request& request);
  void redirect_to_leader(const Request& request);

  MemberTable& members_;
  PeerConnections& connections_;
  Relay& relay_;
  LinkPool& links_;
  RateLimitedWarnings& warnings_;
  Log& log_;
  std::vector<Request> waiting_;
};

}  // namespace gossamer::control
