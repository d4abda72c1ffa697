// The one-sided puts of ucx::Core.
//
// A UCX key grows with the number of adapters and does not always fit in a notification, so it is not part of
// a RemoteRegion. The sender asks for it instead, which also tells the receiver whether it needs a shadow.
#include <algorithm>
#include <cstring>
#include <utility>

#include "transports/ucx/ucx_core.h"

namespace gossamer::ucx {
namespace {

constexpr std::size_t kKeysMax = 32;  // per endpoint; beyond it, unused keys are dropped

}  // namespace

std::string Core::packed_key(const RegionState& region) {
  void* buffer = nullptr;
  std::size_t size = 0;
  if (api().ucp_rkey_pack(region.context->handle, region.handle, &buffer, &size) != UCS_OK) return {};
  std::string key(static_cast<const char*>(buffer), size);
  api().ucp_rkey_buffer_release(buffer);
  return key;
}

// On failure, returns null and sets device_error_.
RegionState* Core::shadow_of(RegionState& region) {
  if (region.shadow) return region.shadow.get();
  auto shadow = new_shadow(region);
  if (const Result<> mapped = map(*shadow); !mapped) {
    device_error_ = mapped.error().message;
    return nullptr;
  }
  return (region.shadow = std::move(shadow)).get();
}

// Starts a one-sided put. Unless it returns ok, nothing was sent.
Errc Core::write(Outgoing* outgoing, const Put& put, bool direct) {
  outgoing->written_from = outgoing->staged ? outgoing->source->shadow.get() : outgoing->source.get();
  outgoing->source_offset = put.source_offset;
  Endpoint& endpoint = *outgoing->link->endpoint;
  const std::pair id(outgoing->message.header.region, direct);
  if (!endpoint.keys.contains(id)) {
    Outgoing* const request = prepare(
        {.kind = Kind::key_request, .to = endpoint.nonce, .region = id.first, .sequence = direct ? 1u : 0u},
        {});
    if (const Errc status = send(request, endpoint, nullptr, 0); status != Errc::ok) {
      recycle(request);
      return status;
    }
    if (endpoint.failed) return Errc::peer_gone;
    if (endpoint.keys.size() >= kKeysMax)
      std::erase_if(endpoint.keys, [](const auto& entry) { return entry.second.use_count() == 1; });
    endpoint.keys[id] = std::make_shared<RemoteKey>();
  }
  outgoing->key = endpoint.keys[id];
  if (outgoing->key->handle != nullptr) {
    start_write(outgoing);
  } else {
    endpoint.awaiting_keys.push_back(outgoing);
  }
  return Errc::ok;
}

void Core::answer_key_request(const Header& header, const ucp_am_recv_param_t& param) {
  const std::uint64_t direct = header.sequence & 1;
  RegionState* region = target_of(header);
  const bool staged = region != nullptr && region->device && direct == 0;
  if (staged) region = shadow_of(*region);
  const std::string key = region != nullptr && region->handle != nullptr ? packed_key(*region) : "";
  if (key.empty() || (param.recv_attr & UCP_AM_RECV_ATTR_FIELD_REPLY_EP) == 0)
    return (void)reject(header, param);
  region->exposed = true;
  Outgoing* const reply = prepare({.kind = Kind::key,
                                   .to = header.from,
                                   .region = header.region,
                                   .offset = reinterpret_cast<std::uintptr_t>(region->memory.data),
                                   .size = staged ? 1u : 0u,
                                   .sequence = direct},
                                  {});
  reply->staged.reset(new std::byte[key.size()]);
  std::memcpy(reply->staged.get(), key.data(), key.size());
  if (send_now(reply, param.reply_ep, reply->staged.get(), key.size(), false) == Errc::ok) return;
  recycle(reply);
  rejections_.push_back({header.from, header.to});
}

void Core::receive_key(const Header& header, std::string_view packed) {
  const auto from = endpoints_.find(header.from);
  if (from == endpoints_.end()) return;
  const std::shared_ptr<Endpoint> endpoint = from->second;
  const auto found = endpoint->keys.find({header.region, (header.sequence & 1) != 0});
  if (found == endpoint->keys.end() || found->second->handle != nullptr || endpoint->handle == nullptr)
    return;
  const std::shared_ptr<RemoteKey> key = found->second;
  ucp_rkey_h handle = nullptr;
  // UCX does not check the length of a key.
  if (!parse_key(packed) || api().ucp_ep_rkey_unpack(endpoint->handle, packed.data(), &handle) != UCS_OK)
    return fail_endpoint(endpoint->nonce);
  key->handle = handle;
  key->address = header.offset;
  key->notification = header.size != 0 ? Kind::staged : Kind::written;
  for (Outgoing* const outgoing : std::exchange(endpoint->awaiting_keys, {})) {
    if (outgoing->abandoned || endpoint->failed) {
      sent(outgoing, Errc::peer_gone);
    } else if (outgoing->key == key) {
      start_write(outgoing);
    } else {
      endpoint->awaiting_keys.push_back(outgoing);
    }
  }
}

// The notification needs both requests: a write may complete before its data has arrived, and over CUDA IPC a
// flush may complete before the copy.
void Core::start_write(Outgoing* outgoing) {
  const RegionState& from = *outgoing->written_from;
  const ucp_ep_h endpoint = outgoing->link->endpoint->handle;
  Header& header = outgoing->message.header;
  header.kind = outgoing->key->notification;
  outgoing->link->endpoint->used = true;
  outgoing->in_flight = 2;
  ++writes_;
  ucp_request_param_t flush{};
  flush.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA;
  flush.cb.send = &Core::on_written;
  flush.user_data = outgoing;
  ucp_request_param_t put = flush;
  put.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMORY_TYPE | UCP_OP_ATTR_FIELD_MEMH;
  put.memory_type = from.device ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
  put.memh = from.handle;
  const auto started = [&](void* request) {
    if (!UCS_PTR_IS_PTR(request)) written(outgoing, UCS_PTR_RAW_STATUS(request));
  };
  started(api().ucp_put_nbx(endpoint, from.memory.data + outgoing->source_offset, header.size,
                            outgoing->key->address + header.offset, outgoing->key->handle, &put));
  started(outgoing->status == Errc::ok ? api().ucp_ep_flush_nbx(endpoint, &flush) : nullptr);
}

void Core::on_written(void* request, ucs_status_t status, void* user_data) {
  auto* outgoing = static_cast<Outgoing*>(user_data);
  outgoing->core->written(outgoing, status);
  api().ucp_request_free(request);
}

void Core::written(Outgoing* outgoing, ucs_status_t status) {
  if (status != UCS_OK) outgoing->status = Errc::peer_gone;
  if (--outgoing->in_flight > 0) return;
  --writes_;
  const std::shared_ptr<Endpoint> endpoint = outgoing->link->endpoint;
  if (outgoing->abandoned || endpoint->failed || endpoint->handle == nullptr)
    return sent(outgoing, Errc::peer_gone);
  if (outgoing->status == Errc::ok && send(outgoing, *endpoint, nullptr, 0) == Errc::ok) return;
  sent(outgoing, Errc::peer_gone);
  if (!endpoint->failed) fail_endpoint(endpoint->nonce);
}

void Core::release_keys() {
  for (const auto& [nonce, endpoint] : endpoints_) endpoint->keys.clear();
  for (const auto& outgoing : outgoing_) outgoing->key.reset();
}

}  // namespace gossamer::ucx
