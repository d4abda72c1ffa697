#include "runtime/control/rendezvous/run_announcer.h"

#include "runtime/control/rendezvous/rejoin_service.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

RunAnnouncer::RunAnnouncer(boost::asio::io_context& io, const ControlOptions& options,
                           const MemberTable& members, LinkPool& links, OnJoin on_join)
    : io_(io), options_(options), members_(members), links_(links), on_join_(std::move(on_join)) {
  if (auto address = parse_host_port(options.rendezvous)) targets_.push_back({std::move(*address)});
  for (const std::string& text : options.fallback_addresses)
    if (auto address = parse_host_port(text)) targets_.push_back({std::move(*address)});
}

// Whether the rendezvous address is known to be taken. If a member has it after all, that one ignores the
// announcement.
bool RunAnnouncer::has_owner(const Tcp::endpoint& rendezvous) const {
  const std::uint16_t port = rendezvous.port();
  // The port alone does not tell: other hosts may use the same number, and the processes of one host may
  // share it. The address then leads to whichever of them has the first slot.
  const wire::Member& first = members_[0];
  if (members_.alive(0) && !first.outbound_only() && first.control_port() == port &&
      first.place().slot() <= 1) {
    const IpAddress address = unmap_v4(rendezvous.address());
    if (first.address() == address.to_string() || (members_.self() == 0 && is_local(address))) return true;
  }
  // If the owner has left at the end of the run, the address belongs to its script's next run.
  for (PeerId rank = 0; rank < members_.size(); ++rank)
    if (members_.ends_run(rank) && members_[rank].control_port() == port) return true;
  return false;
}

void RunAnnouncer::tick(const std::optional<Tcp::endpoint>& rendezvous) {
  if (!members_.active() || members_.leader() != members_.self()) return;
  if (members_.local().outbound_only() && !members_.run_is_ending()) {
    // Then no member accepts connections, so a process at any address depends on being called.
    for (Target& target : targets_) call(target, target.address);
  } else if (rendezvous && !has_owner(*rendezvous)) {
    call(targets_.front(), {rendezvous->address().to_string(), rendezvous->port()});
  }
}

void RunAnnouncer::call(Target& target, const HostPort& address) {
  if (target.link && steady_now() - target.connected_at > options_.heartbeat_timeout)
    links_.abort(std::exchange(target.link, nullptr));
  if (target.link || std::exchange(target.is_connecting, true)) return;
  Connector::start(io_, {.address = address.host, .port = address.port, .slot = address.slot},
                   [this, &target](error_code error, const SocketPtr& socket) {
                     target.is_connecting = false;
                     if (error || !members_.active()) return;
                     target.link = links_.add(std::move(*socket), ControlLink::Direction::outbound, this);
                     target.connected_at = steady_now();
                     announce(*target.link);
                   });
}

void RunAnnouncer::release(const ControlLink& link) {
  for (Target& target : targets_)
    if (target.link.get() == &link) target.link.reset();
}

void RunAnnouncer::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  if (!frame.has_join()) return link.finish(kCloseTimeout);
  release(link);
  frame.mutable_join()->set_port_state(wire::Join::OPEN);  // this connection proves it
  on_join_(link, frame);
}

void RunAnnouncer::announce(ControlLink& link) const {
  wire::Frame frame;
  wire::RunAnnouncement& announcement = *frame.mutable_run_announcement();
  announcement.set_protocol(kProtocolVersion);
  announcement.set_run_hash(options_.run_hash);
  if (!members_.local().outbound_only()) announcement.set_address(endpoint_for(link, members_.local()));
  *announcement.mutable_fallback_addresses() = fallbacks_for(link, members_, members_.self());
  link.send(frame);
}

}  // namespace gossamer::control
