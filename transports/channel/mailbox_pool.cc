#include "transports/channel/mailbox_pool.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "transports/channel/notifications.h"

namespace gossamer::channel {

std::size_t MailboxPool::count_assigned() const {
  std::size_t count = 0;
  for (const auto& [id, peer] : peers_)
    if (peer->mailbox.region) ++count;
  return count;
}

Result<std::unique_ptr<Region>> MailboxPool::allocate(std::size_t payload_size) const {
  return environment_.allocate(slot_size(payload_size) * environment_.setup.window);
}

Result<> MailboxPool::reserve(std::size_t count) {
  while (count_assigned() + free_.size() < count) {
    GOSSAMER_TRY_ASSIGN(auto region, allocate(environment_.setup.payload_size_max));
    free_.push_back(std::move(region));
  }
  return {};
}

Result<std::unique_ptr<Region>> MailboxPool::take(std::size_t payload_size) {
  if (free_.empty() || payload_size != environment_.setup.payload_size_max) return allocate(payload_size);
  std::unique_ptr<Region> region = std::move(free_.back());
  free_.pop_back();
  return region;
}

Result<> MailboxPool::grant(Peer& peer) {
  LocalMailbox& mailbox = peer.mailbox;
  // The first mailbox, which the hello grants, always has the ordinary size.
  const bool is_first = !mailbox.region && !mailbox.grant.revoked();
  if (mailbox.is_too_small() && !is_first) return replace_small_mailbox(peer);
  if (mailbox.is_granted()) return {};
  if (!mailbox.region) {
    GOSSAMER_TRY_ASSIGN(mailbox.region, take(mailbox.payload_size));
  }
  mailbox.is_wanted = true;
  if (is_first) {
    peer.hello.due = true;
    peer.hello.confirmed = false;
  } else {
    mailbox.grant.advance();
  }
  return {};
}

// A message takes half of the slots, because the credit for the previous one is still on its way back.
std::size_t MailboxPool::payload_size_for(std::size_t message_size) const {
  const ChannelsSetup& setup = environment_.setup;
  const std::size_t slots = std::max<std::size_t>(setup.window / 2, 1);
  const std::size_t size =
      std::min((message_size + slots - 1) / slots, setup.mailbox_size_max / setup.window);
  return std::max(size, setup.payload_size_max);
}

void MailboxPool::enlarge_mailbox(Peer& peer, std::size_t payload_size) {
  const ChannelsSetup& setup = environment_.setup;
  LocalMailbox& mailbox = peer.mailbox;
  if (payload_size <= std::max(mailbox.payload_size, mailbox.wanted_payload_size)) return;
  // With some room to spare, messages that grow slowly do not replace the mailbox every time.
  mailbox.wanted_payload_size =
      std::min(payload_size + payload_size / 4, setup.mailbox_size_max / setup.window);
  peer.incoming.ack_due = true;  // the sender confirms a revocation only once its payloads are acknowledged
}

// Does not wait for the release of the payloads in the old mailbox, because they may belong to a round that
// starts only after the large message has arrived.
Result<> MailboxPool::replace_small_mailbox(Peer& peer) {
  LocalMailbox& mailbox = peer.mailbox;
  mailbox.is_wanted = true;
  if (!mailbox.grant.revoked()) {
    if (mailbox.region && peer.hello.confirmed) mailbox.grant.advance();
    return {};
  }
  if (!mailbox.grant.acknowledged || !peer.incoming.out_of_order.empty()) return {};
  GOSSAMER_TRY_ASSIGN(auto larger, allocate(mailbox.wanted_payload_size));
  if (!peer.incoming.held.empty()) mailbox.replaced.push_back(std::move(mailbox.region));
  mailbox.region = std::move(larger);
  mailbox.payload_size = mailbox.wanted_payload_size;
  mailbox.grant.advance();
  return {};
}

void MailboxPool::set_active_senders(const std::set<PeerId>& senders) {
  const bool is_scarce = count_assigned() + senders.size() > environment_.setup.mailboxes_max;
  awaiting_mailbox_.clear();
  for (const auto& [id, peer] : peers_) {
    LocalMailbox& mailbox = peer->mailbox;
    if (senders.contains(id)) {
      if (peer->link && !mailbox.is_granted()) awaiting_mailbox_.push_back(id);
    } else if (is_scarce && mailbox.is_granted() && peer->hello.confirmed) {
      mailbox.is_wanted = false;
      mailbox.grant.advance();
      peers_.activate(*peer);
    }
  }
}

// A lost peer never confirms a revocation. Its mailbox is not reused, because it might still write to it.
void MailboxPool::take_back_if_unused(Peer& peer) {
  LocalMailbox& mailbox = peer.mailbox;
  if (!mailbox.region || !mailbox.grant.revoked() || !mailbox.grant.acknowledged) return;
  if (!peer.incoming.held.empty() || !peer.incoming.out_of_order.empty()) return;
  std::unique_ptr<Region> region = std::move(mailbox.region);
  const bool has_ordinary_size = mailbox.payload_size == environment_.setup.payload_size_max;
  if (has_ordinary_size && count_assigned() + free_.size() < environment_.setup.mailboxes_max)
    free_.push_back(std::move(region));
}

void MailboxPool::reassign() {
  for (const auto& [id, peer] : peers_.active()) take_back_if_unused(*peer);
  std::erase_if(awaiting_mailbox_, [&](PeerId id) {
    Peer* const peer = peers_.find(id);
    if (!peer || peer->gone || !peer->link || peer->mailbox.is_granted()) return true;
    if (!peer->mailbox.region && count_assigned() >= environment_.setup.mailboxes_max) return false;
    return grant(*peer).has_value();
  });
}

// The time at which the current grant or revocation must be sent or retransmitted.
Time MailboxPool::grant_deadline(const Peer& peer) const {
  const Grant& grant = peer.mailbox.grant;
  if (grant.acknowledged) return kNoDeadline;
  if (!grant.last_attempt) return Time{};
  if (!may_lose_messages(environment_, peer)) return kNoDeadline;
  return *grant.last_attempt + environment_.retry_interval(grant.attempts - 1);
}

void MailboxPool::send_pending(Peer& peer, Time now) {
  if (now < grant_deadline(peer)) return;
  LocalMailbox& mailbox = peer.mailbox;
  Writer writer = begin_notification(NotificationKind::grant, environment_.setup, peer.incarnation);
  writer.put(mailbox.grant.epoch);
  write_region(writer, mailbox.grant.revoked() ? RemoteRegion{} : mailbox.region->remote());
  writer.put<std::uint64_t>(mailbox.payload_size);
  if (peer.link->notify(writer.view()) != Errc::ok) return;
  mailbox.grant.last_attempt = environment_.clock.now();
  ++mailbox.grant.attempts;
}

Time MailboxPool::next_deadline(const Peer& peer) const {
  if (peer.mailbox.grant.acknowledged) return kNoDeadline;
  return std::max(grant_deadline(peer), environment_.next_offer());
}

void MailboxPool::on_grant_ack(Peer& peer, Reader& reader, TransportEvents* events) {
  Grant& grant = peer.mailbox.grant;
  const auto epoch = reader.get<std::uint64_t>();
  if (!reader.ok() || epoch > grant.epoch)
    return environment_.report_fault(peer.id, Errc::corrupt,
                                     fmt::format("peer {} acknowledged an unknown mailbox grant", peer.id),
                                     events);
  if (epoch == grant.epoch) grant.acknowledged = true;
}

}  // namespace gossamer::channel
