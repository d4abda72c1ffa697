#include "runtime/control/inviter.h"

#include "runtime/control/rejoin_service.h"
#include "runtime/control/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

void Inviter::tick(const Tcp::endpoint& rendezvous) {
  constexpr Duration kConnectTimeout = std::chrono::seconds(3);
  if (!members_.active() || members_.leader() != members_.self()) return;
  // A host can have many addresses, so the port identifies rank 0 as the owner. Any other rank with this port
  // may be on another host. If it does own the address, it ignores the invitation.
  if (members_.alive(0) && members_[0].control_port() == rendezvous.port()) return;
  // If the owner has left at the end of the run, the address belongs to its script's next run.
  for (PeerId rank = 0; rank < members_.size(); ++rank)
    if (members_.ends_run(rank) && members_[rank].control_port() == rendezvous.port()) return;
  if (connecting_since_) {
    error_code ignored;
    if (steady_now() - *connecting_since_ > kConnectTimeout) socket_.close(ignored);
    return;
  }
  connecting_since_ = steady_now();
  socket_.async_connect(rendezvous, [this](error_code error) {
    connecting_since_.reset();
    Tcp::socket socket = std::move(socket_);  // leaves socket_ closed and reusable
    if (!error && members_.active()) send_invitation(std::move(socket));
  });
}

void Inviter::send_invitation(Tcp::socket socket) {
  // TCP can connect a socket to itself if nothing listens on a local port.
  error_code error;
  if (socket.local_endpoint(error) == socket.remote_endpoint(error) || error) return;
  invite(*links_.add(std::move(socket), ControlLink::Direction::outbound, nullptr));  // expects no reply
}

void Inviter::invite(ControlLink& link) const {
  wire::Frame frame;
  wire::Invitation& invitation = *frame.mutable_invitation();
  invitation.set_protocol(kProtocolVersion);
  invitation.set_run_hash(run_hash_);
  if (!members_.local().outbound_only()) invitation.set_address(endpoint_for(link, members_.local()));
  *invitation.mutable_fallback_addresses() = fallbacks_for(link, members_, members_.self());
  link.send(frame);
  link.finish(kCloseTimeout);
}

}  // namespace gossamer::control
