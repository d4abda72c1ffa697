// The data path of ucx::Core.
#include <algorithm>
#include <cstring>
#include <new>
#include <utility>

#include "base/check.h"
#include "transports/ucx/ucx_core.h"

namespace gossamer::ucx {
namespace {

// Put data that fits in one UCX TCP segment alongside the headers and a notification. A segment is 64 KiB
// unless UCX_TCP_RX_SEG_SIZE is set.
constexpr std::size_t kFragmentSize = (64 << 10) - 1024;
static_assert(sizeof(Header) + kNotificationSizeMax + 256 <= 1024);
// A write needs a round trip before its notification, so smaller puts from host memory are messages.
constexpr std::size_t kWriteSizeMin = 16 << 10;

// The parts of Header::sequence below kGenerationShift.
constexpr unsigned kPutNumberShift = 16;
constexpr std::uint64_t kPutNumberMask = 0xffffff;
constexpr std::uint64_t kFragmentCountMask = 0xffff;

bool writes_from_host(const Endpoint& endpoint, const Put& put) {
  return put.size >= kWriteSizeMin && endpoint.writes_host_memory;
}

// Returns the registration that covers the body of a message, or null. UCX would register it again otherwise.
ucp_mem_h handle_of_body(const Outgoing& outgoing, const void* data) {
  const RegionState* region = (outgoing.parent != nullptr ? outgoing.parent : &outgoing)->source.get();
  if (region != nullptr && region->device) region = region->shadow.get();
  if (region == nullptr) return nullptr;
  const auto offset =
      reinterpret_cast<std::uintptr_t>(data) - reinterpret_cast<std::uintptr_t>(region->memory.data);
  return offset < region->memory.size ? region->handle : nullptr;
}

bool may_have_body(Kind kind) {
  return kind == Kind::put || kind == Kind::fragment || kind == Kind::hello || kind == Kind::key;
}

}  // namespace

Outgoing* Core::prepare(Header header, std::span<const std::byte> notification) {
  if (spare_.empty()) {
    spare_.push_back(outgoing_.emplace_back(std::make_unique<Outgoing>()).get());
    spare_.back()->core = this;
  }
  Outgoing* outgoing = spare_.back();
  spare_.pop_back();
  header.from = nonce_;
  header.notification_size = static_cast<std::uint16_t>(notification.size());
  outgoing->message.header = header;
  std::copy(notification.begin(), notification.end(), outgoing->message.notification.begin());
  return outgoing;
}

void Core::recycle(Outgoing* outgoing) {
  outgoing->link.reset();
  outgoing->source.reset();
  outgoing->abandoned = false;
  outgoing->parent = nullptr;
  outgoing->key.reset();
  outgoing->staged.reset();
  if (const auto flag = std::exchange(outgoing->is_in_flight, nullptr)) *flag = false;
  outgoing->in_flight = 0;
  outgoing->status = Errc::ok;
  if (std::exchange(outgoing->waits_for_room, false)) --waiting_for_room_;
  spare_.push_back(outgoing);
}

Errc Core::send(Outgoing* outgoing, Endpoint& endpoint, const void* data, std::size_t size) {
  endpoint.used = true;
  outgoing->message.header.sequence |= endpoint.generation << kGenerationShift;
  const bool direct = endpoint.direct && size == 0;
  if (endpoint.is_open() && endpoint.held.empty()) {
    const Errc status = send_now(outgoing, endpoint.handle, data, size, direct);
    if (status != Errc::would_block || !direct) return status;
  }
  endpoint.held.push_back({outgoing, data, size});
  if (!endpoint.detects_failures && !std::exchange(outgoing->waits_for_room, true)) ++waiting_for_room_;
  return Errc::ok;
}

Errc Core::send_now(Outgoing* outgoing, ucp_ep_h endpoint, const void* data, std::size_t size, bool direct) {
  ucp_request_param_t params{};
  if (direct) {
    params.op_attr_mask = UCP_OP_ATTR_FLAG_FORCE_IMM_CMPL;
  } else {
    params.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_FLAGS |
                          UCP_OP_ATTR_FIELD_MEMORY_TYPE;
    params.cb.send = &Core::on_sent;
    params.user_data = outgoing;
    params.memory_type = UCS_MEMORY_TYPE_HOST;
    // Lets the receiver reject the message even if it has no link to this fabric.
    params.flags = UCP_AM_SEND_FLAG_REPLY | UCP_AM_SEND_FLAG_EAGER;
    params.memh = size > 0 ? handle_of_body(*outgoing, data) : nullptr;
    if (params.memh != nullptr) params.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMH;
  }
  void* request =
      api().ucp_am_send_nbx(endpoint, kMessageId, &outgoing->message,
                            sizeof(Header) + outgoing->message.header.notification_size, data, size, &params);
  if (UCS_PTR_IS_ERR(request)) {
    const ucs_status_t status = UCS_PTR_STATUS(request);
    return status == UCS_ERR_NO_RESOURCE || status == UCS_ERR_NO_MEMORY ? Errc::would_block : Errc::peer_gone;
  }
  if (request == nullptr) {
    sent(outgoing, Errc::ok);  // completed immediately, so UCX invokes no callback
  } else if (outgoing->link && !outgoing->link->endpoint->detects_failures &&
             !std::exchange(outgoing->waits_for_room, true)) {
    ++waiting_for_room_;
  }
  return Errc::ok;
}

void Core::send_reply(Kind kind, ucp_ep_h endpoint, std::uint64_t to, std::uint64_t value) {
  Outgoing* outgoing = prepare({.kind = kind, .to = to, .region = value}, {});
  if (send_now(outgoing, endpoint, nullptr, 0, false) != Errc::ok) recycle(outgoing);
}

void Core::send_control(Kind kind, Endpoint& endpoint, std::uint64_t value) {
  Outgoing* outgoing = prepare({.kind = kind, .to = endpoint.nonce, .region = value}, {});
  if (send(outgoing, endpoint, nullptr, 0) != Errc::ok) recycle(outgoing);
}

Staging Core::staging_for(const LinkState& link, const Put& put, RegionState& source, const RemoteState&) {
  if (link.endpoint->route.direct) return nullptr;
  // An adapter may also read the body of a message in place, and only the shadow is registered.
  if (!uses_rdma_ && !writes_from_host(*link.endpoint, put)) return source.device->staging_buffer(put.size);
  const RegionState* const shadow = shadow_of(source);
  if (shadow == nullptr) return fail(Errc::io, device_error_);
  return shadow->pinned_from(put.source_offset);
}

Errc Core::put(const std::shared_ptr<LinkState>& link, const Put& put,
               const std::shared_ptr<RegionState>& source, const RemoteState* remote,
               const std::shared_ptr<std::byte[]>& staged) {
  if (link->down || worker_ == nullptr) return Errc::peer_gone;
  if (link->puts >= options_.puts_in_flight_max) return Errc::would_block;
  Outgoing* outgoing = prepare({.kind = Kind::put,
                                .to = link->endpoint->nonce,
                                .region = remote != nullptr ? remote->region : 0,
                                .offset = put.target_offset,
                                .size = put.size},
                               put.notification);
  outgoing->link = link;
  outgoing->source = source;
  outgoing->staged = staged;
  outgoing->token = put.token;
  ++link->puts;
  if (source) ++source->pending_puts;
  const bool direct = put.size > 0 && source->device && !staged;
  const bool one_sided = direct || writes_from_host(*link->endpoint, put);
  const Errc status = one_sided ? write(outgoing, put, direct) : send_data(outgoing, put);
  if (status != Errc::ok) {
    --link->puts;
    if (source) --source->pending_puts;
    recycle(outgoing);
    if (status == Errc::peer_gone) fail_endpoint(link->endpoint->nonce);
    return status;
  }
  traffic_.count(put);
  return Errc::ok;
}

// Sends a put as messages. Unless it returns ok, nothing was sent.
Errc Core::send_data(Outgoing* outgoing, const Put& put) {
  const std::byte* const data = data_of(put, outgoing->source.get(), outgoing->staged);
  if (put.size <= kFragmentSize) return send(outgoing, *outgoing->link->endpoint, data, put.size);
  // UCX reassembles multi-segment messages in a temporary buffer, whereas a single segment is copied directly
  // while it is still in the cache. A put has at most 2^16 fragments.
  return send_fragments(outgoing, data, std::max(kFragmentSize, put.size / 60'000));
}

// Returns ok if at least one fragment was posted; a Completion then follows, even if the link fails. Any
// other result means that nothing was sent.
Errc Core::send_fragments(Outgoing* parent, const std::byte* data, std::size_t fragment) {
  const std::shared_ptr<LinkState> link = parent->link;
  Header& last = parent->message.header;
  const std::uint64_t number = (++link->endpoint->fragmented_puts & kPutNumberMask) << kPutNumberShift;
  parent->in_flight = 1;
  std::size_t at = 0;
  for (; last.size - at > fragment; at += fragment) {
    Header header = last;
    header.kind = Kind::fragment;
    header.offset += at;
    header.size = fragment;
    header.sequence = number;
    Outgoing* outgoing = prepare(header, {});
    outgoing->link = link;
    outgoing->parent = parent;
    ++parent->in_flight;
    const Errc status = send(outgoing, *link->endpoint, data + at, fragment);
    if (status == Errc::ok) continue;
    recycle(outgoing);
    if (at == 0) return status;
    --parent->in_flight;
    sent(parent, Errc::peer_gone);
    fail_endpoint(link->endpoint->nonce);
    return Errc::ok;
  }
  last.offset += at;
  last.size -= at;
  last.sequence = number | (at / fragment);
  if (send(parent, *link->endpoint, data + at, last.size) != Errc::ok) {
    sent(parent, Errc::peer_gone);
    fail_endpoint(link->endpoint->nonce);
  }
  return Errc::ok;
}

Errc Core::notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification) {
  if (link->down || worker_ == nullptr) return Errc::peer_gone;
  if (link->notifications >= kNotificationsInFlightMax) return Errc::would_block;
  Outgoing* outgoing = prepare({.kind = Kind::notification, .to = link->endpoint->nonce}, notification);
  outgoing->link = link;
  ++link->notifications;
  if (const Errc status = send(outgoing, *link->endpoint, nullptr, 0); status != Errc::ok) {
    --link->notifications;
    recycle(outgoing);
    if (status == Errc::peer_gone) fail_endpoint(link->endpoint->nonce);
    return status;
  }
  traffic_.count_notification(notification);
  return Errc::ok;
}

void Core::on_sent(void* request, ucs_status_t status, void* user_data) {
  auto* outgoing = static_cast<Outgoing*>(user_data);
  outgoing->core->sent(outgoing, status == UCS_OK ? Errc::ok : Errc::peer_gone);
  api().ucp_request_free(request);
}

void Core::sent(Outgoing* outgoing, Errc status) {
  if (Outgoing* const parent = outgoing->parent; parent != nullptr) {
    recycle(outgoing);
    return sent(parent, status);
  }
  if (status != Errc::ok) outgoing->status = status;
  if (outgoing->in_flight > 0 && --outgoing->in_flight > 0) return;
  status = outgoing->status;
  if (outgoing->is_put() && !outgoing->abandoned)
    pending_.completions.push_back({{outgoing->token, status}, outgoing->link, outgoing->source});
  if (outgoing->kind() == Kind::notification) --outgoing->link->notifications;
  recycle(outgoing);
}

void Core::on_error(void* arg, ucp_ep_h, ucs_status_t) {
  auto* endpoint = static_cast<Endpoint*>(arg);
  endpoint->core->broken(*endpoint);
}

void Core::deliver(std::span<const std::byte> notification, std::uint64_t put_size) {
  pending_.notifications.emplace_back(notification);
  traffic_.bytes_received += put_size + notification.size();
}

ucs_status_t Core::on_message(void* arg, const void* message, std::size_t message_size, void* data,
                              std::size_t size, const ucp_am_recv_param_t* param) {
  Core& core = *static_cast<Core*>(arg);
  Header header;
  if (message_size < sizeof header) {
    ++core.rejected_;
    return UCS_OK;
  }
  std::memcpy(&header, message, sizeof header);
  const std::span notification(static_cast<const std::byte*>(message) + sizeof header,
                               message_size - sizeof header);
  const bool has_valid_notification =
      header.notification_size == notification.size() && notification.size() <= kNotificationSizeMax;
  const bool has_valid_body =
      (param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV) == 0 && (size == 0 || may_have_body(header.kind));
  if (header.magic != wire::kMagic || !has_valid_notification || !has_valid_body) {
    ++core.rejected_;
    return UCS_OK;
  }
  if (header.kind == Kind::rejected) {  // `region` holds the nonce of the rejecting fabric
    core.fail_endpoint(header.region);
    return UCS_OK;
  }
  try {
    return core.handle_message(header, notification, data, size, *param);
  } catch (const std::bad_alloc&) {
    return core.reject(header, *param);
  }
}

// Acts on a well-formed message, whose body is `size` bytes at `data`.
ucs_status_t Core::handle_message(const Header& header, std::span<const std::byte> notification, void* data,
                                  std::size_t size, const ucp_am_recv_param_t& param) {
  if (header.to != nonce_) return reject(header, param);
  if (header.kind == Kind::key) {  // valid on every connection
    receive_key(header, {static_cast<const char*>(data), size});
    return UCS_OK;
  }
  // A delayed put from a connection that the sender has replaced could overwrite memory that was reused.
  const std::uint64_t generation = header.sequence >> kGenerationShift;
  std::uint64_t& newest = generations_[header.from].newest_remote;
  if (generation < newest) return UCS_OK;
  newest = generation;
  switch (header.kind) {
    case Kind::put:
    case Kind::fragment: return receive_put(header, notification, data, size, param);
    case Kind::written:
    case Kind::staged: return receive_written(header, notification, param);
    case Kind::key_request: answer_key_request(header, param); return UCS_OK;
    case Kind::notification: deliver(notification, 0); return UCS_OK;
    case Kind::hello:
      if (size > 0 && header.size <= size)
        received_hellos_.push_back({header.from, generation, header.region,
                                    std::string(static_cast<const char*>(data), header.size)});
      return UCS_OK;
    case Kind::bye:
      // The peer may have sent both hello and bye since the last poll.
      std::erase_if(received_hellos_, [&](const ReceivedHello& hello) { return hello.from == header.from; });
      fail_endpoint(header.from);
      return UCS_OK;
    case Kind::key:
    case Kind::rejected: break;
  }
  ++rejected_;  // an unknown kind
  return UCS_OK;
}

// Handles the notification of a one-sided put, whose data is already in a region or in its shadow.
ucs_status_t Core::receive_written(const Header& header, std::span<const std::byte> notification,
                                   const ucp_am_recv_param_t& param) {
  const RegionState* const region = target_of(header);
  if (region == nullptr) return reject(header, param);
  const RegionState* shadow = nullptr;
  if (header.kind == Kind::staged) {
    shadow = region->shadow.get();
    if (shadow == nullptr) return reject(header, param);
  }
  // A write through CUDA IPC is a copy between GPUs. It needs no flush, which some GPUs do not support.
  const bool is_visible = shadow == nullptr && !adapters_write_device_;
  if (!is_visible && !finish_write(*region, shadow, header.offset, header.size)) return reject(header, param);
  deliver(notification, header.size);
  return UCS_OK;
}

// Takes the sender's link down, because silently dropping a put would violate exactly-once delivery.
ucs_status_t Core::reject(const Header& header, const ucp_am_recv_param_t& param) {
  ++rejected_;
  if ((param.recv_attr & UCP_AM_RECV_ATTR_FIELD_REPLY_EP) != 0) {
    send_reply(Kind::rejected, param.reply_ep, header.from, header.to);
  } else {
    rejections_.push_back({header.from, header.to});
  }
  return UCS_OK;
}

ucs_status_t Core::receive_put(const Header& header, std::span<const std::byte> notification, void* data,
                               std::size_t size, const ucp_am_recv_param_t& param) {
  if (header.size != size || !has_all_fragments(header)) return reject(header, param);
  if (size == 0) {
    deliver(notification, 0);
    return UCS_OK;
  }
  const RegionState* const region = target_of(header);
  if (region == nullptr || !fragment_writer_.write(header.from, *region, header.offset,
                                                   {static_cast<const std::byte*>(data), size},
                                                   header.kind == Kind::put, &device_error_))
    return reject(header, param);
  if (header.kind == Kind::fragment) {
    receive_fragment(header);
  } else {
    deliver(notification, size);
  }
  return UCS_OK;
}

void Core::receive_fragment(const Header& header) {
  ReceivedFragments& count = received_fragments_[header.from];
  if (count.put != header.sequence) count = {header.sequence, 0};
  ++count.fragments;
  traffic_.bytes_received += header.size;
}

// Checks that all fragments of a put arrived before its final message. This only fails if UCX violates its
// per-endpoint ordering guarantee.
bool Core::has_all_fragments(const Header& header) const {
  if (header.kind == Kind::fragment || (header.sequence & kFragmentCountMask) == 0) return true;
  const auto count = received_fragments_.find(header.from);
  return count != received_fragments_.end() &&
         (count->second.put | count->second.fragments) == header.sequence;
}

}  // namespace gossamer::ucx
