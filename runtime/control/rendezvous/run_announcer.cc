#include "runtime/control/rendezvous/run_announcer.h"

#include "runtime/control/rendezvous/rejoin_service.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

void RunAnnouncer::tick(const Tcp::endpoint& rendezvous) {
  if (!members_.active() || members_.leader() != members_.self()) return;
  // A host can have many addresses, so the port identifies rank 0 as the owner. Any other rank with this port
  // may be on another host. If it does own the address, it ignores the announcement.
  if (members_.alive(0) && members_[0].control_port() == rendezvous.port()) return;
  // If the owner has left at the end of the run, the address belongs to its script's next run.
  for (PeerId rank = 0; rank < members_.size(); ++rank)
    if (members_.ends_run(rank) && members_[rank].control_port() == rendezvous.port()) return;
  if (std::exchange(is_connecting_, true)) return;
  Connector::start(io_, {.address = rendezvous.address().to_string(), .port = rendezvous.port()},
                   [this](error_code error, const SocketPtr& socket) {
                     is_connecting_ = false;
                     if (!error && members_.active())  // expects no reply
                       announce(*links_.add(std::move(*socket), ControlLink::Direction::outbound, nullptr));
                   });
}

void RunAnnouncer::announce(ControlLink& link) const {
  wire::Frame frame;
  wire::RunAnnouncement& announcement = *frame.mutable_run_announcement();
  announcement.set_protocol(kProtocolVersion);
  announcement.set_run_hash(run_hash_);
  if (!members_.local().outbound_only()) announcement.set_address(endpoint_for(link, members_.local()));
  *announcement.mutable_fallback_addresses() = fallbacks_for(link, members_, members_.self());
  link.send(frame);
  link.finish(kCloseTimeout);
}

}  // namespace gossamer::control
