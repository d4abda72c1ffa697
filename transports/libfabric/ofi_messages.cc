// The data path of ofi::Core.
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <utility>

#include "base/check.h"
#include "transports/libfabric/ofi_core.h"

namespace gossamer::ofi {
namespace {

constexpr std::size_t kSlabMessages = 16;
constexpr std::size_t kFragmentsMax = 64;  // in flight across all puts
// Bounds the completion queue reads per poll(), so that poll() always returns.
constexpr int kProgressMax = 64;
constexpr std::size_t kCompletions = 16;       // completions in one read
constexpr std::size_t kStripeMin = 128 << 10;  // smaller writes do not fill an adapter
// Limits the wait for a receive that may never complete, because its sender has died.
constexpr auto kEarlyMessageTimeout = std::chrono::seconds(60);

}  // namespace

// --- Sending.

Result<> Core::add_slab() {
  const std::size_t size = sizeof(wire::Header) + kNotificationSizeMax + body_max_;
  Slab slab;
  GOSSAMER_TRY_ASSIGN(slab.memory, SharedMemory::create_unshared(kSlabMessages * size));
  std::byte* const bytes = slab.memory.bytes().data();
  GOSSAMER_TRY_ASSIGN(slab.registered,
                      register_memory(rails_.front(), {bytes, kSlabMessages * size}, FI_SEND));
  for (std::size_t i = 0; i < kSlabMessages; ++i) {
    Outgoing* outgoing = outgoing_.emplace_back(std::make_unique<Outgoing>()).get();
    outgoing->message.type = Operation::Type::message;
    outgoing->message.owner = outgoing;
    outgoing->message.bytes = bytes + i * size;
    outgoing->message.descriptor = slab.registered.descriptor();
    spare_.push_back(outgoing);
  }
  slabs_.push_back(std::move(slab));
  return {};
}

Outgoing* Core::prepare(std::shared_ptr<Endpoint> endpoint, wire::Header header,
                        std::span<const std::byte> notification) {
  if (spare_.empty()) {
    if (const Result<> added = add_slab(); !added) {
      registration_error_ = added.error().message;
      return nullptr;
    }
  }
  Outgoing* outgoing = spare_.back();
  spare_.pop_back();
  header.from = nonce_;
  header.to = endpoint->nonce;
  header.notification_size = static_cast<std::uint16_t>(notification.size());
  outgoing->header = header;  // post_message() copies it into the message
  std::copy(notification.begin(), notification.end(), outgoing->message.bytes + sizeof header);
  outgoing->message_size = sizeof header + notification.size();
  outgoing->endpoint = std::move(endpoint);
  return outgoing;
}

void Core::recycle(Outgoing* outgoing) {
  outgoing->endpoint.reset();
  outgoing->link.reset();
  outgoing->source.reset();
  outgoing->message_posted = false;
  outgoing->by_writes = false;
  outgoing->queued = false;
  outgoing->abandoned = false;
  outgoing->data = nullptr;
  outgoing->staged.reset();
  outgoing->size = outgoing->posted = 0;
  outgoing->parent = nullptr;
  outgoing->status = Errc::ok;
  spare_.push_back(outgoing);
}

bool Core::uses_writes(const Put& put, const RegionState& source, const RemoteState& remote) const {
  // A message would need copies from and to the device.
  const bool direct = source.device && accesses_device();
  return (direct || put.size > body_max_) && provider_.writes && remote.rails > 0;
}

Staging Core::staging_for(const LinkState&, const Put& put, RegionState& source, const RemoteState& remote) {
  if (!uses_writes(put, source, remote)) return source.device->staging_buffer(put.size);
  if (accesses_device()) return nullptr;
  return source.shadow->pinned_from(put.source_offset);
}

Errc Core::put(const std::shared_ptr<LinkState>& link, const Put& put,
               const std::shared_ptr<RegionState>& source, const RemoteState* remote,
               const std::shared_ptr<std::byte[]>& staged) {
  if (link->down || !open_) return Errc::peer_gone;
  if (link->puts >= options_.puts_in_flight_max) return Errc::would_block;
  const bool by_writes = put.size > 0 && uses_writes(put, *source, *remote);
  wire::Header header{.kind = wire::Kind::put, .offset = put.target_offset, .size = put.size};
  if (by_writes) header.kind = wire::Kind::written;
  if (remote != nullptr) header.region = remote->region;
  Outgoing* outgoing = prepare(link->endpoint, header, put.notification);
  if (outgoing == nullptr) return Errc::would_block;
  outgoing->link = link;
  outgoing->source = source;
  outgoing->token = put.token;
  outgoing->by_writes = by_writes;
  outgoing->staged = staged;
  if (put.size > 0) load_data(*outgoing, put);
  if (by_writes) outgoing->remote = *remote;
  ++link->puts;
  if (source) ++source->pending_puts;
  traffic_.count(put);
  return send(outgoing);
}

// Copies a small put into its message, or prepares a large one for writes or fragmentation.
void Core::load_data(Outgoing& outgoing, const Put& put) {
  const std::byte* const data = data_of(put, outgoing.source.get(), outgoing.staged);
  if (outgoing.header.kind == wire::Kind::put && put.size <= body_max_) {
    std::memcpy(outgoing.message.bytes + outgoing.message_size, data, put.size);
    outgoing.message_size += put.size;
  } else {
    outgoing.data = data;
    outgoing.size = put.size;
  }
}

Errc Core::notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
  if (link->down || !open_) return Errc::peer_gone;
  if (link->notifications >= kNotificationsInFlightMax) return Errc::would_block;
  Outgoing* outgoing = prepare(link->endpoint, {}, notification);
  if (outgoing == nullptr) return Errc::would_block;
  outgoing->link = link;
  ++link->notifications;
  traffic_.count_notification(notification);
  return send(outgoing);
}

// Sends a message, or queues it if libfabric does not accept it now. If the connection is
// broken, the link goes down.
Errc Core::send(Outgoing* outgoing) {
  if (outgoing == nullptr) return Errc::would_block;  // prepare() found no buffer
  Endpoint& endpoint = *outgoing->endpoint;
  if (endpoint.queue.empty()) {
    const std::shared_ptr<Endpoint> kept = outgoing->endpoint;
    const Step step = advance(*outgoing);
    if (step == Step::posted) return Errc::ok;
    if (step == Step::broken) {
      outgoing->status = Errc::peer_gone;
      try_complete(*outgoing);
      fail_endpoint(kept->nonce, options_.abandon_polls);
      return Errc::ok;
    }
  }
  endpoint.queue.push_back(outgoing);
  outgoing->queued = true;
  ++queued_;
  return Errc::ok;
}

void Core::post_queued() {
  std::erase_if(unposted_, [&](Operation* operation) { return post_receive(*operation); });
  if (queued_ == 0) return;
  std::vector<std::shared_ptr<Endpoint>> waiting;  // a copy, because sending may remove endpoints
  for (const auto& [nonce, endpoint] : endpoints_)
    if (!endpoint->queue.empty()) waiting.push_back(endpoint);
  for (const auto& endpoint : waiting) post_queued(*endpoint);
}

void Core::post_queued(Endpoint& endpoint) {
  while (!endpoint.failed && !endpoint.queue.empty()) {
    Outgoing& outgoing = *endpoint.queue.front();
    const Step step = advance(outgoing);
    if (step == Step::held) return;
    if (step == Step::broken) return fail_endpoint(endpoint.nonce, options_.abandon_polls);
    endpoint.queue.pop_front();
    outgoing.queued = false;
    --queued_;
  }
}

// Posts as much of a put as libfabric accepts. Returns Step::posted if everything was posted, or if only the
// notification remains and must wait for the writes to be delivered.
Core::Step Core::advance(Outgoing& outgoing) {
  if (is_closed(*outgoing.endpoint)) return Step::broken;
  if (outgoing.posted < outgoing.size) {
    const Step step = outgoing.by_writes ? post_writes(outgoing) : post_fragments(outgoing);
    if (step != Step::posted) return step;
    if (outgoing.by_writes && !provider_.ordered) return Step::posted;  // try_complete() sends the message
  }
  return post_message(outgoing);
}

// True if the peer has closed its doorbell. libfabric's shm (1.17) would still write into its memory if it is
// in the same process.
bool Core::is_closed(const Endpoint& endpoint) { return endpoint.bell && endpoint.bell->closed(); }

Core::Step Core::record_post(ssize_t returned, Outgoing& outgoing) {
  if (returned == 0) {
    ++outgoing.in_flight;
    ++in_flight_;
    return Step::posted;
  }
  return returned == -FI_EAGAIN || returned == -FI_ENOMEM ? Step::held : Step::broken;
}

Core::Step Core::post_writes(Outgoing& outgoing) {
  Endpoint& endpoint = *outgoing.endpoint;
  const RemoteState& remote = outgoing.remote;
  const std::size_t stripe = std::min(std::max((outgoing.size - 1) / remote.rails + 1, kStripeMin), chunk_);
  while (outgoing.posted < outgoing.size) {
    if (spare_writes_.empty()) {
      spare_writes_.push_back(writes_.emplace_back(std::make_unique<Operation>()).get());
      spare_writes_.back()->type = Operation::Type::write;
    }
    Operation& write = *spare_writes_.back();
    const std::size_t size = std::min(outgoing.size - outgoing.posted, stripe);
    const std::size_t rail = endpoint.next_rail % remote.rails;
    iovec from{const_cast<std::byte*>(outgoing.data) + outgoing.posted, size};
    fi_rma_iov to{remote.base + outgoing.header.offset + outgoing.posted, size, remote.keys[rail]};
    void* descriptor = outgoing.source->exposed().registered[rail].descriptor();
    fi_msg_rma message{};
    message.msg_iov = &from;
    message.desc = &descriptor;
    message.iov_count = 1;
    message.addr = endpoint.addresses[rail];
    message.rma_iov = &to;
    message.rma_iov_count = 1;
    message.context = &write.context;
    std::uint64_t flags = FI_COMPLETION;
    if (!provider_.ordered) flags |= FI_DELIVERY_COMPLETE;
    const Step step = record_post(fi_writemsg(rails_[rail].endpoint.get(), &message, flags), outgoing);
    if (step != Step::posted) return step;
    write.owner = &outgoing;
    ++endpoint.next_rail;
    spare_writes_.pop_back();
    outgoing.posted += size;
  }
  return Step::posted;
}

// Posts the data as fragments. The tail goes into the final message.
Core::Step Core::post_fragments(Outgoing& outgoing) {
  while (outgoing.size - outgoing.posted > body_max_) {
    if (fragments_ >= kFragmentsMax) return Step::held;
    wire::Header header = outgoing.header;
    header.kind = wire::Kind::fragment;
    header.offset += outgoing.posted;
    header.size = body_max_;
    Outgoing* fragment = prepare(outgoing.endpoint, header, {});
    if (fragment == nullptr) return fragments_ > 0 ? Step::held : Step::broken;
    std::memcpy(fragment->message.bytes + fragment->message_size, outgoing.data + outgoing.posted, body_max_);
    fragment->message_size += body_max_;
    fragment->source = outgoing.source;
    const Step step = post_message(*fragment);
    if (step != Step::posted) {
      recycle(fragment);
      return step;
    }
    fragment->parent = &outgoing;
    ++outgoing.in_flight;
    ++fragments_;
    outgoing.posted += body_max_;
  }
  const std::size_t last = outgoing.size - outgoing.posted;
  outgoing.header.offset += outgoing.posted;
  outgoing.header.size = last;
  std::memcpy(outgoing.message.bytes + outgoing.message_size, outgoing.data + outgoing.posted, last);
  outgoing.message_size += last;
  outgoing.posted = outgoing.size;
  return Step::posted;
}

Core::Step Core::post_message(Outgoing& outgoing) {
  Endpoint& endpoint = *outgoing.endpoint;
  outgoing.header.sequence = endpoint.sent + 1;
  std::memcpy(outgoing.message.bytes, &outgoing.header, sizeof outgoing.header);
  const Step step =
      record_post(fi_send(rails_.front().endpoint.get(), outgoing.message.bytes, outgoing.message_size,
                          outgoing.message.descriptor, endpoint.addresses.front(), &outgoing.message.context),
                  outgoing);
  if (step != Step::posted) return step;
  if (outgoing.header.kind != wire::Kind::rejected) endpoint.sent = outgoing.header.sequence;
  outgoing.message_posted = true;
  if (endpoint.bell) endpoint.bell->ring();
  return step;
}

// Completes `outgoing` if none of its operations is still in flight.
void Core::try_complete(Outgoing& outgoing) {
  if (outgoing.in_flight > 0 || outgoing.queued) return;
  if (outgoing.status != Errc::ok || outgoing.endpoint->failed || outgoing.message_posted)
    return complete(outgoing, outgoing.message_posted ? outgoing.status : Errc::peer_gone);
  if (outgoing.posted == outgoing.size && outgoing.by_writes)
    (void)send(&outgoing);  // the writes are delivered: send the notification
}

void Core::complete(Outgoing& outgoing, Errc status) {
  if (outgoing.is_put() && !outgoing.abandoned)
    pending_.completions.push_back({{outgoing.token, status}, outgoing.link, outgoing.source});
  if (outgoing.link && outgoing.header.kind == wire::Kind::notification) --outgoing.link->notifications;
  Outgoing* const parent = outgoing.parent;
  recycle(&outgoing);
  if (parent == nullptr) return;
  --fragments_;
  --parent->in_flight;
  if (parent->abandoned) --abandoned_;
  if (status != Errc::ok) parent->status = status;
  try_complete(*parent);
}

void Core::on_completion(Operation& operation, bool succeeded) {
  Outgoing& outgoing = *operation.owner;
  --in_flight_;
  --outgoing.in_flight;
  if (outgoing.abandoned) --abandoned_;
  if (operation.type == Operation::Type::write) spare_writes_.push_back(&operation);
  if (!succeeded) {
    outgoing.status = Errc::peer_gone;
    const std::uint64_t nonce = outgoing.endpoint->nonce;
    const auto found = endpoints_.find(nonce);
    if (found != endpoints_.end() && found->second == outgoing.endpoint)
      fail_endpoint(nonce, options_.abandon_polls);
  }
  try_complete(outgoing);
}

// --- Receiving.

bool Core::post_receive(Operation& operation) {
  const std::size_t size = sizeof(wire::Header) + kNotificationSizeMax + body_max_;
  if (fi_recv(rails_.front().endpoint.get(), operation.bytes, size, operation.descriptor, FI_ADDR_UNSPEC,
              &operation.context) != 0)
    return false;
  operation.position = ++receives_posted_;
  return true;
}

// Handles completions and returns their number.
int Core::progress() {
  int count = 0;
  for (const Rail& rail : rails_) count += progress(rail.completions.get());
  handle_early_messages();  // a failed receive or a timeout also ends their wait
  return count;
}

int Core::progress(fid_cq* queue) {
  int count = 0;
  for (int round = 0; round < kProgressMax; ++round) {
    std::array<fi_cq_msg_entry, kCompletions> entries;
    const ssize_t read = fi_cq_read(queue, entries.data(), entries.size());
    if (read == -FI_EAVAIL) {
      Extended<fi_cq_err_entry> entry;
      if (fi_cq_readerr(queue, &entry.fields, 0) != 1) break;
      ++count;
      on_error(entry.fields);
      continue;
    }
    if (read <= 0) break;
    count += static_cast<int>(read);
    for (const fi_cq_msg_entry& entry : std::span(entries).first(static_cast<std::size_t>(read))) {
      auto& operation = *static_cast<Operation*>(entry.op_context);
      if (operation.type == Operation::Type::receive) {
        on_receive(operation, entry.len);
      } else {
        on_completion(operation, true);
      }
    }
    if (static_cast<std::size_t>(read) < entries.size()) break;
  }
  return count;
}

void Core::on_error(const fi_cq_err_entry& error) {
  if (error.op_context == nullptr) return;
  auto& operation = *static_cast<Operation*>(error.op_context);
  if (operation.type != Operation::Type::receive) return on_completion(operation, false);
  operation.position = 0;
  if (error.err == FI_ECANCELED) return;
  ++rejected_;  // for example a message that is too long
  if (!post_receive(operation)) unposted_.push_back(&operation);
}

void Core::on_receive(Operation& operation, std::size_t size) {
  const std::uint64_t position = std::exchange(operation.position, 0);
  const std::span<const std::byte> message(operation.bytes, size);
  if (handle_message(message, position, /*may_wait=*/true)) {
    handle_early_messages();
  } else {
    early_[position] = {{message.begin(), message.end()},
                        std::chrono::steady_clock::now() + kEarlyMessageTimeout};
  }
  if (!post_receive(operation)) unposted_.push_back(&operation);
}

// Whether the messages that the sender sent before this one may still complete. Providers match messages in
// order, but complete a long one after a rendezvous, which later short ones overtake. A missing message
// therefore occupies a receive that was posted earlier. If there is none, it was lost.
bool Core::may_be_early(const wire::Header& header, std::uint64_t position) const {
  const auto from = endpoints_.find(header.from);
  if (from != endpoints_.end() && header.sequence <= from->second->received) return false;
  return std::ranges::any_of(receives_, [&](const std::unique_ptr<Operation>& receive) {
    return receive->position != 0 && receive->position < position;
  });
}

// Positions follow each sender's order, so one pass handles all messages whose gap has closed.
void Core::handle_early_messages() {
  for (auto early = early_.begin(); early != early_.end();) {
    const auto& [position, message] = *early;
    if (handle_message(message.bytes, position, std::chrono::steady_clock::now() < message.deadline))
      early = early_.erase(early);
    else
      ++early;
  }
}

// Validates a received message and handles it. Returns false if it must wait for an earlier one instead.
bool Core::handle_message(std::span<const std::byte> message, std::uint64_t position, bool may_wait) {
  wire::Header header;
  if (message.size() < sizeof header) {
    ++rejected_;
    return true;
  }
  std::memcpy(&header, message.data(), sizeof header);
  const std::size_t rest = message.size() - sizeof header;
  if (header.magic != wire::kMagic || header.notification_size > kNotificationSizeMax ||
      header.notification_size > rest) {
    ++rejected_;
    return true;
  }
  const auto notification = message.subspan(sizeof header, header.notification_size);
  const auto body = message.subspan(sizeof header + notification.size());
  const bool has_body = header.kind == wire::Kind::put || header.kind == wire::Kind::fragment ||
                        header.kind == wire::Kind::hello;
  const std::size_t expected_body_size = has_body ? header.size : 0;
  if (body.size() != expected_body_size) {
    ++rejected_;
    return true;
  }
  if (header.kind == wire::Kind::rejected) {
    // `region` and `offset` hold the addressee and sequence number of the rejected message. The rejection of
    // an earlier connection's message must not break the current connection.
    const auto found = endpoints_.find(header.region);
    if (found != endpoints_.end() && header.offset > found->second->first_sequence)
      fail_endpoint(header.region, options_.abandon_polls);
    return true;
  }
  const auto from = endpoints_.find(header.from);
  const bool is_next = from != endpoints_.end() && header.sequence == from->second->received + 1;
  if (header.to != nonce_) {
    reject(header);
  } else if (header.kind == wire::Kind::hello) {
    receive_hello(header, body);
  } else if (is_next) {
    from->second->received = header.sequence;
    deliver(header, notification, body);
  } else if (may_wait && may_be_early(header, position)) {
    return false;
  } else {
    reject(header);  // the provider reconnected, and lost a message without notifying the sender
  }
  return true;
}

void Core::deliver(const wire::Header& header, std::span<const std::byte> notification,
                   std::span<const std::byte> body) {
  switch (header.kind) {
    case wire::Kind::bye: return fail_endpoint(header.from, options_.abandon_polls);
    case wire::Kind::notification: break;
    case wire::Kind::written:
      if (const RegionState* const region = target_of(header);
          region == nullptr || !finish_write(*region, region->shadow.get(), header.offset, header.size))
        return reject(header);
      break;
    case wire::Kind::put:
    case wire::Kind::fragment:
      if (!body.empty()) {
        const RegionState* const region = target_of(header);
        if (region == nullptr || !fragment_writer_.write(header.from, *region, header.offset, body,
                                                         header.kind == wire::Kind::put, &device_error_))
          return reject(header);
      }
      if (header.kind == wire::Kind::fragment) {
        traffic_.bytes_received += body.size();
        return;
      }
      break;
    default:
      ++rejected_;  // an unknown kind
      return;
  }
  pending_.notifications.emplace_back(notification);
  traffic_.bytes_received += header.size + notification.size();
}

// Takes the sender's link down, because silently dropping a put would violate exactly-once delivery. The
// reply echoes the nonce that the sender used, which may belong to an earlier fabric.
void Core::reject(const wire::Header& header) {
  ++rejected_;
  const wire::Header reply{.kind = wire::Kind::rejected, .region = header.to, .offset = header.sequence};
  if (const auto found = endpoints_.find(header.from); found != endpoints_.end())
    return (void)send(prepare(found->second, reply, {}));
  const auto lost = lost_.find(header.from);
  if (lost == lost_.end() || is_closed(*lost->second)) return;
  Outgoing* outgoing = prepare(lost->second, reply, {});
  if (outgoing != nullptr && post_message(*outgoing) != Step::posted)
    recycle(outgoing);  // retried on the next message
}

}  // namespace gossamer::ofi
