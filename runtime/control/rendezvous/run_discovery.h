// Looks for a run in progress at the fallback addresses, while a coordinator waits to start a new one.
//
// This complements the RunAnnouncer, which cannot find a replacement that has another address.
//
// A peer that may stand in for the coordinator (ControlOptions::stand_in_after) also asks at the rendezvous
// address, looks for other coordinators, and never stops asking.
#pragma once

#include <vector>

#include "runtime/control/control.h"
#include "runtime/control/net/connection_preamble.h"

namespace gossamer::control {

class RunDiscovery final : private ControlLink::Handler {
 public:
  using Callback = std::function<void(const wire::RunAnnouncement&)>;

  // Receives the address and the instance ID of another coordinator.
  using OnCoordinator = std::function<void(const HostPort&, std::uint64_t)>;

  // `instance` is the ID of this process.
  RunDiscovery(boost::asio::io_context& io, const ControlOptions& options, std::uint64_t instance,
               LinkPool& links, Callback found, OnCoordinator on_coordinator);

  // Asks at each address that is due. Call once per heartbeat interval.
  void tick();
  // Whether some address has not had its first chance to reply.
  bool is_searching() const;

 private:
  struct Contact {
    HostPort address;
    std::optional<Instant> asked_at = {};  // set during an attempt
    std::shared_ptr<Connector> connector = {};
    LinkPtr link = {};
    bool tried = false;
    bool replied = false;
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;

  void ask(Contact& contact);
  void end_attempt(Contact& contact);

  boost::asio::io_context& io_;
  const bool may_stand_in_;
  wire::Frame question_;
  LinkPool& links_;
  const Callback found_;
  const OnCoordinator on_coordinator_;
  std::vector<Contact> contacts_;
};

}  // namespace gossamer::control
