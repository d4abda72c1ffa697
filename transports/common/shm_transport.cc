#include "transports/common/shm_transport.h"

#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/serial.h"
#include "transports/common/shm_registry.h"

namespace gossamer {
namespace {

constexpr std::size_t kChecksPerPoll = 1;  // peers checked round-robin, besides the active ones
constexpr int kFlushRounds = 200;          // close() waits 1 ms per round

}  // namespace

Result<std::shared_ptr<ShmTransport>> ShmTransport::make(std::uint64_t nonce,
                                                         std::size_t puts_in_flight_max) {
  std::shared_ptr<ShmTransport> transport(new ShmTransport(nonce, puts_in_flight_max));
  transport->machine_ = wire::this_machine();
  transport->user_ = wire::this_user();
  if (transport->machine_ == 0 || transport->user_ == 0)
    return fail(Errc::unsupported,
                "shared memory is unavailable: other processes cannot access this process through /proc");
  GOSSAMER_TRY_ASSIGN(transport->bell_, Doorbell::make());
  GOSSAMER_TRY_ASSIGN(transport->registry_, SharedMemory::create(sizeof(RegistryLayout)));
  GOSSAMER_TRY_ASSIGN(transport->waiter_, Waiter::make());
  GOSSAMER_TRY(transport->waiter_.watch(transport->bell_.fd()));
  return transport;
}

RegistryLayout& ShmTransport::registry() const {
  return *reinterpret_cast<RegistryLayout*>(registry_.bytes().data());
}

std::string ShmTransport::address() const {
  if (!open_) return {};
  Writer writer;
  writer.put(user_);
  const DoorbellHandle bell = bell_.handle();
  writer.array(std::span(&bell, 1));
  writer.array(std::span(&registry_.handle(), 1));
  return writer.string();
}

std::shared_ptr<ShmTransport::LinkState> ShmTransport::connect(const wire::Address& address) {
  if (!open_ || address.machine != machine_ || address.shm_address.empty()) return nullptr;
  Reader reader(address.shm_address);
  const auto user = reader.get<std::uint64_t>();
  DoorbellHandle bell;
  SharedHandle registry_handle;
  reader.array(std::span(&bell, 1));
  reader.array(std::span(&registry_handle, 1));
  if (!reader.ok() || user != user_ || registry_handle.process != address.process.id ||
      bell.word.process != address.process.id)
    return nullptr;

  auto link = std::make_shared<LinkState>();
  link->id = next_link_++;
  links_.emplace(link->id, link);
  link->endpoint = find_or_add_peer(address.nonce, address.process, bell);
  const bool connected = link->endpoint && !link->endpoint->gone;
  if (!connected || (!link->endpoint->out && !announce_ring(registry_handle, *link->endpoint)))
    mark_lost(*link);
  return link;
}

// Returns the local peer, connecting to it if it is new. Null if it is dead or cannot be reached.
std::shared_ptr<ShmTransport::LocalPeer> ShmTransport::find_or_add_peer(std::uint64_t nonce,
                                                                        const wire::Process& process,
                                                                        const DoorbellHandle& bell) {
  if (const auto known = peers_.find(nonce); known != peers_.end()) return known->second;
  auto opened = RemoteDoorbell::open(bell);
  if (!opened) {
    mapping_error_ = opened.error().message;
    return nullptr;
  }
  if (!waiter_.watch(process, nonce)) return nullptr;
  auto peer = std::make_shared<LocalPeer>();
  peer->nonce = nonce;
  peer->bell = std::move(*opened);
  peers_.emplace(nonce, peer);
  poll_order_.push_back(peer);
  return peer;
}

// Creates the ring to a local peer and announces it in the local peer's ring registry. False if that fails.
bool ShmTransport::announce_ring(const SharedHandle& registry_handle, LocalPeer& peer) {
  const auto record_error = [&](std::string message) {
    mapping_error_ = std::move(message);
    return false;
  };
  if (registry_handle.size < sizeof(RegistryLayout))
    return record_error("a local peer's shared-memory connection table is truncated");
  auto registry_memory = SharedMemory::open(registry_handle);
  if (!registry_memory) return record_error(registry_memory.error().message);
  auto memory = SharedMemory::create(ring::kSize);
  if (!memory) return record_error(memory.error().message);
  peer.out_memory = std::move(*memory);
  peer.ring_accepted = false;
  peer.out.emplace(
      peer.out_memory.bytes(),
      ring::RingHeader{
          .from = nonce_, .to = peer.nonce, .process = wire::this_process(), .bell = bell_.handle()});
  const SharedHandle& handle = peer.out_memory.handle();
  if (!reinterpret_cast<RegistryLayout*>(registry_memory->bytes().data())
           ->announce(handle.process, handle.descriptor)) {
    peer.out.reset();
    return record_error(
        "a local peer is not accepting shared-memory connections; check whether it is suspended");
  }
  peer.bell->ring();
  return true;
}

void ShmTransport::open_announced_rings() {
  for (const std::uint64_t word : registry().take_all())
    if (!open_ring(RegistryLayout::process(word), RegistryLayout::descriptor(word))) ++rejected_;
}

// Opens an announced ring. Returns false, without notifying the sender, if it is invalid.
bool ShmTransport::open_ring(std::uint64_t process, std::uint64_t descriptor) {
  const auto handle = SharedMemory::find(process, descriptor);
  if (!handle || handle->size != ring::kSize) return false;
  auto memory = SharedMemory::open(*handle);
  if (!memory) {
    mapping_error_ = memory.error().message;
    return false;
  }
  ring::Reader in(memory->bytes());
  const ring::RingHeader header = in.header();
  if (header.magic != ring::RingHeader::kMagic || header.to != nonce_ || header.from == 0 ||
      header.process.id != process || header.bell.word.process != process ||
      in.reader_status() != ring::ReaderStatus::none)
    return false;
  const std::shared_ptr<LocalPeer> peer = find_or_add_peer(header.from, header.process, header.bell);
  if (!peer || peer->gone) return false;
  peer->in_memory = std::move(*memory);
  peer->in.emplace(in);
  peer->in->set_reader_status(ring::ReaderStatus::accepted);
  if (!peer->active) mark_active(*peer);
  return true;
}

SharedMemory ShmTransport::map(const wire::RegionKey& key) {
  auto mapped = key.memory.size == key.size
                    ? SharedMemory::open(key.memory)
                    : fail(Errc::corrupt, "the region size does not match its shared-memory handle");
  if (mapped) return std::move(*mapped);
  mapping_error_ = mapped.error().message;
  return {};
}

void ShmTransport::forget(const std::shared_ptr<LinkState>& link) {
  links_.erase(link->id);
  link->down = link->reported_down = true;
  for (CompletedPut& put : completions_)
    if (put.link == link.get()) put.link = nullptr;
}

void ShmTransport::mark_lost(LinkState& link) {
  link.down = true;
  if (!std::exchange(link.reported_down, true)) down_.push_back(link.id);
}

bool ShmTransport::lose_link(std::uint32_t id) {
  const auto found = links_.find(id);
  if (found != links_.end()) mark_lost(*found->second);
  return found != links_.end();
}

void ShmTransport::lose_links() {
  for (const auto& [id, link] : links_) mark_lost(*link);
}

// Marks a local peer as recently active, so that every poll reads its ring.
void ShmTransport::mark_active(LocalPeer& peer) {
  LocalPeer*& entry = active_[next_active_++ % active_.size()];
  if (entry != nullptr) entry->active = false;
  entry = &peer;
  peer.active = true;
}

// Drops the ring to a local peer, and reports all links to it as down.
void ShmTransport::drop_ring(LocalPeer& peer) {
  peer.out.reset();
  peer.out_memory = {};
  for (const auto& [id, link] : links_)
    if (link->endpoint.get() == &peer) mark_lost(*link);
}

// Handles a local peer that has left or died.
void ShmTransport::mark_lost(LocalPeer& peer, bool died, FabricEvents* events) {
  if (std::exchange(peer.gone, true)) return;
  any_gone_ = true;
  drain(peer, events);
  peer.in.reset();
  peer.in_memory = {};
  drop_ring(peer);
  waiter_.forget(peer.nonce);
  departures_.push_back({peer.nonce, died});
}

void ShmTransport::remove_departed() {
  any_gone_ = false;
  for (LocalPeer*& active : active_)
    if (active != nullptr && active->gone) active = nullptr;
  std::erase_if(poll_order_, [](const auto& peer) { return peer->gone; });
  std::erase_if(peers_, [](const auto& one) { return one.second->gone; });
}

void ShmTransport::check(LocalPeer& peer, FabricEvents* events) {
  // Check the doorbell first: a peer stops writing before it closes the doorbell, so draining afterwards
  // misses no message.
  const bool closed = peer.bell->closed();
  drain(peer, events);
  if (closed) return mark_lost(peer, false, events);
  if (!peer.out) return;
  switch (peer.out->reader_status()) {
    case ring::ReaderStatus::none: return;
    case ring::ReaderStatus::accepted:
      if (!std::exchange(peer.ring_accepted, true)) peer.out_memory.close_file();
      return;
    case ring::ReaderStatus::rejected:
    case ring::ReaderStatus::corrupt: break;
  }
  drop_ring(peer);
}

// True if this peer has an event that must be handled before sleeping.
bool ShmTransport::has_events(LocalPeer& peer) {
  if (peer.blocked && check_space(peer) != Errc::would_block) {
    peer.blocked = false;
    return true;
  }
  if (peer.in && peer.in->pending()) return true;
  if (peer.bell->closed()) return true;
  return peer.out && peer.out->reader_status() > ring::ReaderStatus::accepted;
}

void ShmTransport::poll(FabricEvents* events) {
  if (!open_) return;
  const bool slept = std::exchange(slept_, false);
  disarm();
  if (registry().has_announcements()) open_announced_rings();
  for (LocalPeer* const active : active_)
    if (active != nullptr) drain(*active, events);
  const std::size_t count = slept ? poll_order_.size() : std::min(kChecksPerPoll, poll_order_.size());
  for (std::size_t i = 0; i < count; ++i) {
    if (next_ >= poll_order_.size()) next_ = 0;
    check(*poll_order_[next_++], events);
  }
  if (slept || ++polls_ % kPollsPerProcessCheck == 0)
    for (const std::uint64_t nonce : waiter_.take_exited())
      if (const auto dead = peers_.find(nonce); dead != peers_.end()) mark_lost(*dead->second, true, events);
  if (any_gone_) remove_departed();
  if (!completions_.empty() || !down_.empty()) flush_events(events);
}

bool ShmTransport::arm() {
  if (!open_ || !completions_.empty() || !down_.empty()) return false;
  bell_.will_sleep();
  asleep_ = slept_ = true;
  bool pending = registry().has_announcements();
  for (const auto& peer : poll_order_) {
    wake_blocked_writer(*peer);
    if (has_events(*peer)) pending = true;
  }
  if (pending) disarm();
  return !pending;
}

// slept_ stays set: the next poll() checks all local peers, as after a sleep.
void ShmTransport::disarm() {
  if (std::exchange(asleep_, false)) bell_.awake();
}

// True if every non-empty outgoing ring has been opened by its reader. Also removes departed peers.
bool ShmTransport::all_rings_accepted() {
  FabricEvents ignored;
  if (registry().has_announcements()) open_announced_rings();
  for (const std::uint64_t nonce : waiter_.take_exited())
    if (const auto dead = peers_.find(nonce); dead != peers_.end()) mark_lost(*dead->second, true, &ignored);
  for (const auto& peer : poll_order_) check(*peer, &ignored);
  remove_departed();
  return std::ranges::all_of(poll_order_, [](const auto& peer) {
    return !peer->out || peer->ring_accepted || peer->out->written() == 0;
  });
}

void ShmTransport::close() {
  if (!open_) return;
  for (int round = 0; !all_rings_accepted() && round < kFlushRounds; ++round) {
    pollfd none{-1, 0, 0};
    (void)::poll(&none, 1, 1);
  }
  bell_.close();
  // A peer that announces a ring concurrently either sees the closed doorbell or is found by the call below.
  std::atomic_thread_fence(std::memory_order_seq_cst);
  open_announced_rings();
  for (const auto& peer : poll_order_) peer->bell->ring();
  open_ = false;

  for (const auto& [id, link] : links_) link->down = true;
  completions_.clear();
  links_.clear();
  active_ = {};
  for (const auto& peer : poll_order_) {  // links may outlive this object
    peer->out.reset();
    peer->in.reset();
    peer->out_memory = {};
    peer->in_memory = {};
  }
  poll_order_.clear();
  peers_.clear();
}

// --- Sending.

Errc ShmTransport::check_space(LocalPeer& peer) {
  if (!peer.out) return Errc::peer_gone;
  const Errc status = peer.out->check_space();
  if (status == Errc::would_block) peer.blocked = true;
  if (status != Errc::corrupt) return status;
  ++rejected_;
  drop_ring(peer);
  return Errc::peer_gone;
}

Errc ShmTransport::put(const std::shared_ptr<LinkState>& link, const Put& put, const std::byte* data,
                       std::uint64_t region, std::span<std::byte> to) {
  if (link->down || !open_) return Errc::peer_gone;
  if (link->puts >= puts_in_flight_max_) return Errc::would_block;
  LocalPeer& peer = *link->endpoint;
  if (const Errc status = check_space(peer); status != Errc::ok) return status;
  ring::Message message{.kind = wire::Kind::put,
                        .notification_size = static_cast<std::uint16_t>(put.notification.size()),
                        .region = region,
                        .offset = put.target_offset,
                        .size = put.size};
  if (is_inline(put)) {
    message.body_size = static_cast<std::uint32_t>(put.size);
  } else {
    message.kind = wire::Kind::written;
    if (std::byte* const target = to.data() + put.target_offset; target != data)
      std::memcpy(target, data, put.size);
  }
  peer.out->write(message, put.notification, {data, message.body_size});
  peer.bell->ring();
  completions_.push_back({{put.token, Errc::ok}, link.get()});
  ++link->puts;
  traffic_.count(put);
  return Errc::ok;
}

Errc ShmTransport::notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
  if (link->down || !open_) return Errc::peer_gone;
  LocalPeer& peer = *link->endpoint;
  if (const Errc status = check_space(peer); status != Errc::ok) return status;
  peer.out->write({.notification_size = static_cast<std::uint16_t>(notification.size())}, notification, {});
  peer.bell->ring();
  traffic_.count_notification(notification);
  return Errc::ok;
}

void ShmTransport::flush_events(FabricEvents* events) {
  for (const CompletedPut& put : completions_) {
    if (put.link != nullptr) --put.link->puts;
    events->completions.push_back(put.completion);
  }
  completions_.clear();
  events->down.insert(events->down.end(), down_.begin(), down_.end());
  down_.clear();
}

// --- Receiving.

// Wakes the writer if it is waiting for space. The reliable check needs an expensive fence, so read_ring()
// defers it until the ring is empty or this fabric is about to sleep.
void ShmTransport::wake_blocked_writer(LocalPeer& peer) {
  if (std::exchange(peer.wake_check_due, false) && peer.in && peer.in->publish_read_count(true))
    peer.bell->ring();
}

void ShmTransport::read_ring(LocalPeer& peer, FabricEvents* events) {
  for (std::size_t i = 0; i < ring::kSlots; ++i) {
    ring::Message message;
    std::span<const std::byte> bytes;
    const Errc status = peer.in->peek(&message, &bytes);
    if (status == Errc::would_block) break;
    if (status == Errc::corrupt) return reject(peer, ring::ReaderStatus::corrupt);
    if (!deliver(message, bytes, events)) return reject(peer, ring::ReaderStatus::rejected);
    peer.in->pop();
  }
  peer.wake_check_due = true;
  if (peer.in->publish_read_count(false)) peer.bell->ring();
  if (!peer.active) mark_active(peer);
}

// Returns the region that a message addresses, or null if the range is outside every region.
const ShmTransport::Destination* ShmTransport::destination(const ring::Message& message) {
  if (message.region != last_region_.first) {
    const auto found = regions_.find(message.region);
    if (found == regions_.end()) return nullptr;
    last_region_ = *found;
  }
  const MemoryView& memory = last_region_.second.memory;
  const bool inside = message.offset <= memory.size && message.size <= memory.size - message.offset;
  return inside ? &last_region_.second : nullptr;
}

// Copies the data of a put from the ring to its target. Returns false as deliver() does.
bool ShmTransport::store_inline_put(const ring::Message& message, std::span<const std::byte> body) {
  if (message.size != body.size()) return false;
  if (body.empty()) return true;
  const Destination* const to = destination(message);
  if (!to) return false;
  if (!to->on_device) {
    std::memcpy(to->memory.data + message.offset, body.data(), body.size());
    return true;
  }
  // The ring's slot is reused before the upload is complete.
  const std::shared_ptr<std::byte[]> staged = to->on_device->device->staging_buffer(body.size());
  std::memcpy(staged.get(), body.data(), body.size());
  return to->on_device->upload(staged, message.offset, body.size(), &device_error_);
}

// The sender has copied a put to its target or, for device memory, to the target's staging area. In that case
// this starts the upload. Returns false as deliver() does.
bool ShmTransport::finish_written_put(const ring::Message& message) {
  const Destination* const to = destination(message);
  if (!to) return false;
  if (!to->on_device) return true;
  const std::span<std::byte> staging = to->on_device->shared.bytes();
  // Pinning commits the pages, which regions that only remote peers write do not need.
  const auto [pin, is_first] = pins_.try_emplace(message.region);
  if (is_first) pin->second = to->on_device->device->pin(staging);
  return to->on_device->upload({pin->second, staging.data() + message.offset}, message.offset, message.size,
                               &device_error_);
}

// Returns false if the message is invalid or addresses an unknown region, or if the device fails.
bool ShmTransport::deliver(const ring::Message& message, std::span<const std::byte> bytes,
                           FabricEvents* events) {
  const auto notification = bytes.first(message.notification_size);
  const auto body = bytes.subspan(message.notification_size);
  switch (message.kind) {
    case wire::Kind::notification:
      if (!body.empty() || message.size != 0) return false;
      break;
    case wire::Kind::written:
      if (!body.empty() || !finish_written_put(message)) return false;
      break;
    case wire::Kind::put:
      if (!store_inline_put(message, body)) return false;
      break;
    default: return false;
  }
  traffic_.bytes_received += message.size + notification.size();
  events->notifications.emplace_back(notification);
  return true;
}

// Stops reading from a peer after a protocol violation, and reports this through the ring's status. If the
// ring is corrupt, also stops writing to that peer.
void ShmTransport::reject(LocalPeer& peer, ring::ReaderStatus reader_status) {
  ++rejected_;
  peer.in->set_reader_status(reader_status);
  peer.in.reset();
  peer.in_memory = {};
  peer.wake_check_due = false;
  peer.bell->ring();
  if (reader_status == ring::ReaderStatus::corrupt) drop_ring(peer);
}

}  // namespace gossamer
