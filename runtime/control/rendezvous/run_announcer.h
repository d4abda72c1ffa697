// Keeps a restarted coordinator from starting a second run.
//
// Launchers give all peers the same rendezvous address. If the peer at that address is restarted, it knows no
// other member and would wait for a new rendezvous. While no live member owns the address, the leader
// therefore connects to it periodically and sends a RunAnnouncement, which says where the run is.
//
// The receiver may be unable to connect to any member. It then asks to join on the leader's connection.
#pragma once

#include <functional>
#include <vector>

#include "runtime/control/mesh/member_table.h"
#include "runtime/control/net/connection_preamble.h"

namespace gossamer::control {

class RunAnnouncer final : private ControlLink::Handler {
 public:
  // Must give the link a new handler, or close it.
  using OnJoin = std::function<void(ControlLink&, const wire::Frame&)>;

  RunAnnouncer(boost::asio::io_context& io, const ControlOptions& options, const MemberTable& members,
               LinkPool& links, OnJoin on_join);

  // Call once per heartbeat interval in an elastic run. `rendezvous` is the resolved address, if it is known.
  void tick(const std::optional<Tcp::endpoint>& rendezvous);
  // Tells the process at the other end where the run is.
  void announce(ControlLink& link) const;

 private:
  struct Target {
    HostPort address;
    bool is_connecting = false;
    LinkPtr link = {};  // until the receiver replies or closes it
    Instant connected_at = {};
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason) override { release(link); }

  bool has_owner(const Tcp::endpoint& rendezvous) const;
  void call(Target& target, const HostPort& address);
  void release(const ControlLink& link);

  boost::asio::io_context& io_;
  const ControlOptions& options_;
  const MemberTable& members_;
  LinkPool& links_;
  const OnJoin on_join_;
  std::vector<Target> targets_;  // the rendezvous address, and then the fallback addresses
};

}  // namespace gossamer::control
