// The event-driven implementation of Control. It owns the protocol components and routes events between
// them; runtime/control/PROTOCOL.md has an overview.
//
// The agent and its components run on the control thread. Only the constructor, listen() and address() are
// called earlier, before that thread starts.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "runtime/control/mesh/failure_detector.h"
#include "runtime/control/mesh/graceful_shutdown.h"
#include "runtime/control/mesh/membership_reporter.h"
#include "runtime/control/rendezvous/port_check.h"
#include "runtime/control/rendezvous/rank_offers.h"
#include "runtime/control/rendezvous/rejoin_service.h"
#include "runtime/control/rendezvous/rendezvous.h"
#include "runtime/control/rendezvous/run_announcer.h"

namespace gossamer::control {

class ControlAgent final : private Listener::Observer,
                           private MemberTable::Observer,
                           private PeerConnections::Observer {
 public:
  using Callback = std::function<void(Result<>)>;

  ControlAgent(boost::asio::io_context& io, ControlOptions options, Log& log, EventQueue& event_queue,
               SendWindow& send_window);

  Result<> listen() { return rendezvous_.listen(); }
  std::string address() const { return rendezvous_.address(); }
  std::uint64_t instance() const { return rendezvous_.request().instance(); }

  // Starts accepting connections and the heartbeat timer.
  void start();
  // Closes all connections immediately.
  void stop();

  // Asynchronous counterparts of the Control methods.
  void join(std::string transport_address, std::function<void(Result<Roster>)> done);
  void decline(const std::string& reason, Callback done);
  void leave(wire::Departure::Kind kind, Duration timeout, Callback done);
  void broadcast(std::string topic, std::string bytes) {
    members_.broadcast(std::move(topic), std::move(bytes));
  }
  MessageChannel& messages() { return messages_; }

 private:
  // Listener::Observer
  void on_first_frame(ControlLink& link, const wire::Frame& frame) override;
  void on_key_mismatch(const ControlLink& link) override { rendezvous_.on_key_mismatch(link); }

  // MemberTable::Observer
  void on_departure(const wire::Departure& departure) override;
  void on_unseen_departure(const wire::Departure& departure) override;
  void on_arrival(PeerId rank) override;
  void on_broadcast(const wire::Broadcast& broadcast) override { reporter_.report_broadcast(broadcast); }
  void on_membership_changed() override;
  void on_evicted(const std::string& reason) override;

  // PeerConnections::Observer
  void on_activity(PeerId rank) override { detector_.record_activity(rank); }
  void on_peer_failure(PeerId rank, wire::Departure::Kind kind) override {
    detector_.declare_dead(rank, kind);
  }
  Result<> on_chunk(PeerId rank, const wire::Chunk& chunk, const std::string& payload) override;
  Result<> on_ack(PeerId rank, const wire::Ack& ack) override;
  std::uint64_t received_from(PeerId rank) const override { return messages_.received_from(rank); }
  Result<> on_reconnected(PeerId rank, std::uint64_t received) override;
  void on_writable(PeerId rank) override { messages_.flush(rank); }
  void on_disconnected(PeerId rank) override;

  void compare_fingerprints(PeerId rank);
  bool admits(const wire::Join& join) const;
  void answer_join_query(ControlLink& link, const wire::JoinQuery& join_query);
  void dial_for_data(const SharedPort::Request& request, SharedPort::Connected done);
  void schedule_tick();
  Roster enter_run(const RendezvousResult& result);

  boost::asio::io_context& io_;
  const ControlOptions options_;
  Log& log_;
  Timer tick_timer_;
  bool change_pending_ = false;  // on_membership_changed() has posted its work

  // Each component refers only to those above it.
  RateLimitedWarnings warnings_;
  PortMultiplexer multiplexer_;
  LinkPool links_;
  Listener listener_;
  PortCheck port_check_;
  Rendezvous rendezvous_;
  MemberTable members_;
  MembershipReporter reporter_;
  Dialer dialer_;
  PeerConnections connections_;
  FailureDetector detector_;
  MessageChannel messages_;
  Relay relay_;
  PathFinder paths_;
  RejoinService rejoin_;
  RunAnnouncer announcer_;
  GracefulShutdown shutdown_;
  RankOffers offers_{options_, rendezvous_, members_, links_};
};

}  // namespace gossamer::control
