#include "transports/channel/peer.h"

#include <utility>

#include "transports/channel/notifications.h"

namespace gossamer::channel {

void send_ping(const Environment& environment, Peer& peer, std::int64_t time, bool is_reply) {
  Writer writer = begin_notification(NotificationKind::ping, environment.setup, peer.incarnation);
  writer.put(time);
  writer.put<std::uint32_t>(is_reply);
  if (peer.link) (void)peer.link->notify(writer.view());
}

Peer* PeerTable::find_by_link(std::uint32_t link) const {
  const auto found = links_.find(link);
  return found == links_.end() ? nullptr : find(found->second);
}

Peer& PeerTable::add(PeerId id) {
  std::unique_ptr<Peer>& peer = peers_[id];
  peer = std::make_unique<Peer>();
  peer->id = id;
  peer->generation = next_generation_++;
  activate(*peer);
  return *peer;
}

void PeerTable::remove(Peer& peer) {
  if (peer.link) links_.erase(peer.link->id());
  peer.remote_mailbox.target.reset();
  peer.link.reset();
  active_.erase(peer.id);
  peers_.erase(peers_.find(peer.id));
}

void PeerTable::set_link(Peer& peer, std::unique_ptr<Link> link) {
  if (peer.link) links_.erase(peer.link->id());
  peer.link = std::move(link);
  links_[peer.link->id()] = peer.id;
}

void PeerTable::close_links() {
  for (const auto& [id, peer] : peers_) {
    peer->remote_mailbox.target.reset();
    peer->link.reset();
  }
}

}  // namespace gossamer::channel
