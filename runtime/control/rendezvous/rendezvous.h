// Takes a peer from start-up to the roster, which lists all peers of the run with their addresses.
//
// One peer is the coordinator. All others are clients, which send it a join request (wire::Join) and wait for
// the roster. This class binds the peer's port, chooses its role from the configured addresses, and enforces
// the join timeout. The role can change: a client may learn that the rendezvous address is its own, and a
// restarted coordinator that its run is still in progress elsewhere. If the coordinator of an elastic run is
// gone, the clients stand in for it, and those that find each other's rendezvous merge them.
//
// Call listen() and start(). Then pass the first frame of every accepted connection to handle(), and call
// tick() periodically. After listen(), use it only on the control thread.
#pragma once

#include <optional>
#include <set>
#include <string>

#include "runtime/control/net/listener.h"
#include "runtime/control/rendezvous/rendezvous_client.h"
#include "runtime/control/rendezvous/rendezvous_coordinator.h"
#include "runtime/control/rendezvous/run_discovery.h"

namespace gossamer::control {

class Rendezvous {
 public:
  Rendezvous(boost::asio::io_context& io, const ControlOptions& options, Listener& listener, LinkPool& links,
             RateLimitedWarnings& warnings, Log& log);

  // Resolves the configured addresses and binds the Listener. Call first.
  Result<> listen();
  // Returns the advertised host:port.
  std::string address() const;
  // Returns ControlOptions::rendezvous, if it resolved at start-up and needs no preamble.
  const std::optional<Tcp::endpoint>& configured_endpoint() const { return configured_endpoint_; }
  bool is_coordinating() const { return state_ == State::coordinator; }
  // Returns this peer's join request.
  const wire::Join& request() const { return request_; }

  // Calls `done` exactly once. A non-empty `failure` reports that this peer cannot take part.
  void start(std::string transport_address, const std::string& failure, RendezvousCallback done);
  // Fails a rendezvous in progress with Errc::interrupted.
  void cancel();
  // Reports progress to the log and to waiting peers. Call once per heartbeat interval.
  void tick();

  // Whether this peer coordinates a rendezvous in which nobody has asked for `rank`.
  bool awaits(PeerId rank) const { return state_ == State::coordinator && !coordinator_.is_taken(rank); }

  // Makes this peer the coordinator if `join` was sent to its rendezvous address, which must then be its own.
  void recognize_own_address(const wire::Join& join);
  // Handles the first frame of a connection. Returns false if it does not concern the rendezvous.
  bool handle(ControlLink& link, const wire::Frame& frame);
  // Invites the sender if it would yield to this peer as the coordinator. Returns false if it does not reply.
  bool invite(ControlLink& link, const wire::JoinQuery& query);
  void on_key_mismatch(const ControlLink& link);

 private:
  enum class State : std::uint8_t { idle, client, coordinator, finished };

  Result<bool> resolve_target();
  Result<> choose_port(bool is_local_target);
  void describe_port();
  bool listens_at_target() const;
  std::uint16_t wanted_slot() const;
  Result<> bind(std::uint16_t port, bool shared = false);
  bool bind_fallback_address();
  bool bind_former_port();
  void become_client();
  void become_coordinator();
  void form_run_alone();
  Result<> bind_exactly(std::uint16_t port, bool shared);
  bool on_join(ControlLink& link, const wire::Frame& frame);
  void answer_former_member(ControlLink& link, const wire::Join& join);
  bool should_stand_in() const;
  void on_other_coordinator(const HostPort& address, std::uint64_t instance);
  bool is_own_run(const wire::RunAnnouncement& announcement) const;
  void on_call(ControlLink& link, const wire::RunAnnouncement& announcement);
  void on_announcement(const wire::RunAnnouncement& announcement);
  wire::Frame make_redirect(const std::string& address) const;
  void set_timeout(Duration timeout, bool extendable);
  std::string waiting_for() const;
  void finish(Result<RendezvousResult> result);

  const ControlOptions& options_;
  Listener& listener_;
  Log& log_;
  wire::Join request_;
  RendezvousCoordinator coordinator_;
  RendezvousClient client_;
  RunDiscovery discovery_;

  ListenAddress listen_address_;
  HostPort advertised_;  // ControlOptions::advertise
  std::optional<Tcp::endpoint> configured_endpoint_;
  std::vector<IpAddress> target_addresses_;  // of ControlOptions::rendezvous
  bool may_be_mapped_ = false;               // a gateway may map them to this peer
  RendezvousClient::Target target_;
  bool start_as_coordinator_ = false;

  State state_ = State::idle;
  RendezvousCallback done_;  // set while the rendezvous is in progress
  Timer timer_;
  Instant next_log_;
  Instant answered_at_;              // when this client was last accepted, or else when it began
  std::set<std::uint64_t> invited_;  // the instance IDs of stand-ins that know of this coordinator
  std::size_t most_joined_ = 1;
  std::uint64_t run_ = 0;
  std::shared_ptr<const std::string> roster_;  // RendezvousResult::encoded
};

}  // namespace gossamer::control
