// The client side of the rendezvous: follows redirects to the coordinator and waits for the roster.
//
// A peer that is not the coordinator redirects clients to its own rendezvous address. If these addresses form
// a cycle, each client on it is eventually redirected to itself, and the one with the lowest instance ID
// becomes the coordinator.
//
// A restarted peer finds the leader of a run in progress in the same way. If the leader does not respond, the
// client tries the fallback addresses from earlier replies and from ControlOptions.
//
// A former member (ControlOptions::former_run) also polls the other former members. It is elected to form the
// run again once none of them can still be training, and none that is waiting has made more progress.
//
// A coordinator may be arbitrarily slow, and an abandoned handshake wastes its time. A client therefore keeps
// an established connection unless it has another address to try, and then doubles its timeout each time.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "runtime/control/control.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/net/connection_preamble.h"
#include "runtime/control/net/link_pool.h"
#include "runtime/control/rendezvous/rendezvous_result.h"

namespace gossamer::control {

class RendezvousClient final : private ControlLink::Handler {
 public:
  // `elected` is called instead of `done` if this peer must become the coordinator. Both must call stop().
  RendezvousClient(boost::asio::io_context& io, const ControlOptions& options, LinkPool& links, Log& log,
                   RendezvousCallback done, std::function<void()> elected);

  struct Target {
    HostPort address;
    bool loopback = false;
    bool port_in_use = false;  // this peer tried to bind the address, but another process holds it
    bool slot_in_use = false;  // the same for a shared port, where that process may belong to this job
  };
  void start(wire::Join request, Target target);
  void stop();
  // Whether the addresses have failed so far, and no connection is established that might still work.
  bool is_stuck() const { return !link_ && !coordinator_link_ && consecutive_failures_ > 0; }
  // Makes the next attempt on a connection that a member has opened to this peer. Call after start().
  void join_over(ControlLink& link);

  // Replaces the fallback addresses, unless `addresses` is empty.
  void set_fallbacks(const google::protobuf::RepeatedPtrField<std::string>& addresses);
  // Returns true if a coordinator has accepted this peer and is waiting for others.
  bool waiting_at_coordinator() const { return accepted_ && !rejoining_; }
  // Whether a coordinator or a leader has accepted the current request.
  bool is_accepted() const { return accepted_; }
  // Whether a coordinator or a run in progress has replied.
  bool has_found_run() const { return accepted_ || rejoining_ || !fallbacks_.empty(); }
  // The number of peers that the coordinator has last reported.
  std::size_t joined() const { return joined_; }
  // Completes the sentence "waiting for ...".
  std::string waiting_for() const;
  void on_timeout();

 private:
  // What the latest attempt has found at an address.
  enum class Presence : std::uint8_t {
    ahead,    // a member, or a waiting peer that will be elected before this one; also the initial value
    waiting,  // any other former member that is waiting to rejoin
    vacant,   // the host responded, but has neither
    silent,   // possibly a member on the other side of a network partition
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;
  void on_idle(ControlLink& link) override;

  void begin_attempt();
  // With `last_resort`, an established connection has no timeout.
  void contact(HostPort address, bool last_resort = false);
  void disconnect(LinkPtr& link);
  Tcp::endpoint avoid_gateway(const Tcp::endpoint& endpoint) const;
  void on_connected(const HostPort& address, boost::system::error_code error, const SocketPtr& socket);
  void expect_reply(Duration timeout);
  void begin_attempt_after(Duration delay);
  bool retry_roster(const std::string& reason, Presence presence);
  void retry(const std::string& reason, Presence presence = Presence::silent);
  void record(Presence presence);
  std::size_t count(Presence presence) const;
  bool run_is_gone() const;
  void on_redirect(const wire::Redirect& redirect);
  void on_rejection(const ControlLink& link, const wire::Rejection& rejection);
  void on_waiting(const wire::Waiting& waiting);
  void on_roster_source(const wire::RosterSource& source);
  void on_roster(const wire::Frame& frame);
  bool is_port_conflict(Errc code) const;
  void report_failure(Error error);

  boost::asio::io_context& io_;
  const ControlOptions& options_;
  LinkPool& links_;
  Log& log_;
  const RendezvousCallback done_;
  const std::function<void()> elected_;
  wire::Join request_;
  Target target_;
  std::vector<HostPort> fallbacks_;   // addresses that other peers have sent
  std::vector<HostPort> configured_;  // from ControlOptions

  std::map<std::string, Presence> former_;  // by address
  Instant changed_at_ = steady_now();       // when an entry of `former_` last changed
  std::set<std::string> confirmed_;         // the addresses that were contacted since

  // The current connection.
  std::shared_ptr<Connector> connector_;
  Timer timer_;                   // reply timeout or retry backoff
  std::uint64_t generation_ = 0;  // incremented to invalidate pending callbacks
  std::string contacted_;         // host:port
  std::uint16_t contacted_slot_ = 0;
  LinkPtr link_;
  bool last_resort_ = false;
  bool request_sent_ = false;

  // Set while the roster is requested from another member.
  LinkPtr coordinator_link_;  // paused
  HostPort coordinator_;
  std::uint64_t run_ = 0;

  std::set<std::uint64_t> redirected_by_;  // instance IDs seen in this attempt
  std::size_t attempts_ = 0;               // rotates through the target and the fallbacks
  std::size_t consecutive_failures_ = 0;
  int abandoned_ = 0;  // attempts that timed out since the last Waiting reply
  std::string last_failure_;

  // From the latest Waiting reply.
  bool accepted_ = false;
  bool rejoining_ = false;
  std::string status_;
  std::size_t joined_ = 0;
};

}  // namespace gossamer::control
