// Connection management of ofi::Core: setup, failure handling and cancellation of in-flight messages.
#include <rdma/fi_errno.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/serial.h"
#include "transports/libfabric/ofi_core.h"

namespace gossamer::ofi {

namespace {

// The contents of wire::Address::endpoint, as Core::address() writes them.
struct PeerAddress {
  std::vector<std::string> names;  // libfabric's address of each rail
  bool accesses_device = false;
  std::optional<DoorbellHandle> bell;
};

// Returns nullopt if the bytes are truncated.
std::optional<PeerAddress> unpack_peer_address(std::string_view bytes) {
  Reader reader(bytes);
  PeerAddress address;
  address.names.push_back(reader.text());
  const auto rails = reader.get<std::uint8_t>();
  while (address.names.size() < rails) address.names.push_back(reader.text());
  address.accesses_device = reader.get<std::uint8_t>() != 0;
  const bool has_doorbell = reader.get<std::uint8_t>() != 0;
  if (has_doorbell) reader.array(std::span(&address.bell.emplace(), 1));
  if (!reader.ok()) return std::nullopt;
  return address;
}

}  // namespace

void remove_stale_shm_file(const std::string& name) {
  constexpr std::string_view kScheme = "fi_shm://";
  if (name.starts_with(kScheme))
    (void)::shm_unlink(("/" + std::string(name.c_str() + kScheme.size())).c_str());
}

Result<std::shared_ptr<LinkState>> Core::connect(const wire::Address& address, std::uint32_t id) {
  if (!open_) return fail(Errc::peer_gone, "this fabric has been shut down");
  const auto known = endpoints_.find(address.nonce);
  return new_link(id, known != endpoints_.end() ? known->second : open_endpoint(address));
}

// Connects to a peer. Returns null if it has died, or its address is not valid for the provider.
std::shared_ptr<Endpoint> Core::open_endpoint(const wire::Address& address) {
  std::optional<PeerAddress> peer = unpack_peer_address(address.endpoint);
  if (!peer) return nullptr;
  std::vector<std::string>& names = peer->names;
  // The provider does not validate addresses, and assumes that binary ones are as long as its own.
  const auto is_valid = [&](const std::string& name) {
    return provider_.info().addr_format == FI_ADDR_STR ? name.ends_with('\0')
                                                       : name.size() == rails_.front().name.size();
  };
  if (!std::ranges::all_of(names, is_valid)) return nullptr;
  auto endpoint = std::make_shared<Endpoint>();
  endpoint->accesses_device = peer->accesses_device;
  endpoint->nonce = address.nonce;
  constexpr unsigned kSequenceBitsPerConnection = 40;
  endpoint->first_sequence = connections_ << kSequenceBitsPerConnection;
  endpoint->sent = endpoint->first_sequence;
  ++connections_;
  endpoint->is_local = machine_ != 0 && address.machine == machine_;
  if (endpoint->is_local && !waiter_.watch(address.process, address.nonce)) return nullptr;
  if (endpoint->is_local && peer->bell && bell_) {
    auto opened = RemoteDoorbell::open(*peer->bell);
    if (!opened) {
      connect_error_ = opened.error().message;
      return nullptr;
    }
    endpoint->bell = std::move(*opened);
  }
  // libfabric's shm (1.17) may write to memory that a peer in the same process has already freed. Send such
  // peers messages only; the doorbell shows when they are closed.
  endpoint->accepts_writes = !provider_.local_only || address.process != wire::this_process();
  endpoint->addresses.resize(std::min(names.size(), rails_.size()));
  for (std::size_t i = 0; i < endpoint->addresses.size(); ++i)
    if (fi_av_insert(rails_[i].addresses.get(), names[i].data(), 1, &endpoint->addresses[i], 0, nullptr) != 1)
      return nullptr;
  endpoint->name = std::move(names.front());
  endpoints_.emplace(address.nonce, endpoint);
  lost_.erase(address.nonce);
  const std::string own = this->address();  // the body of the hello
  if (own.size() > body_max_) return nullptr;
  Outgoing* hello = prepare(endpoint, {.kind = wire::Kind::hello, .size = own.size()}, {});
  if (hello == nullptr) {
    remove_endpoint(address.nonce);
    return nullptr;
  }
  std::memcpy(hello->message.bytes + hello->message_size, own.data(), own.size());
  hello->message_size += own.size();
  (void)send(hello);
  return endpoint;
}

RemoteState Core::open_remote(const LinkState& link, const wire::RegionKey& key) {
  const Endpoint& endpoint = *link.endpoint;
  const std::size_t rails = endpoint.accepts_writes ? endpoint.addresses.size() : 0;
  return {key.region, std::min<std::size_t>(key.rails, rails), key.rma_base, key.rma_keys};
}

void Core::receive_hello(const wire::Header& header, std::span<const std::byte> body) {
  const auto address =
      wire::unpack({reinterpret_cast<const char*>(body.data()), static_cast<std::size_t>(header.size)});
  if (!address || address->nonce != header.from || !wire::check_reachable(*address, protocol_id_)) {
    ++rejected_;
    return;
  }
  auto found = endpoints_.find(address->nonce);
  // The peer has connected again, so its old connection is broken, although libfabric has not reported it
  // yet.
  if (found != endpoints_.end() && found->second->received > 0) {
    fail_endpoint(address->nonce, options_.abandon_polls);
    found = endpoints_.end();
  }
  const std::shared_ptr<Endpoint> endpoint =
      found != endpoints_.end() ? found->second : open_endpoint(*address);
  if (endpoint) endpoint->received = header.sequence;
}

// Marks a connection as failed. Its puts are abandoned unless they complete within `polls` polls.
void Core::fail_endpoint(std::uint64_t nonce, std::size_t polls) {
  const std::shared_ptr<Endpoint> endpoint = remove_endpoint(nonce);
  if (!endpoint) return;
  lost_[nonce] = endpoint;
  const auto queue = std::exchange(endpoint->queue, {});
  queued_ -= queue.size();
  for (Outgoing* outgoing : queue) {
    outgoing->queued = false;
    outgoing->status = Errc::peer_gone;
    try_complete(*outgoing);
  }
  closing_.push_back({endpoint, nullptr, polls});
}

void Core::forget(const std::shared_ptr<LinkState>& link) {
  links_.erase(link->id);
  link->down = link->reported_down = true;
  if (open_ && link->puts > 0 && !link->endpoint->failed)
    closing_.push_back({nullptr, link, options_.abandon_polls});
}

void Core::abort(const Closing& closing) {
  for (const auto& outgoing : outgoing_) {
    if (!outgoing->endpoint || outgoing->abandoned) continue;
    if (closing.endpoint && outgoing->endpoint != closing.endpoint) continue;
    if (closing.link && outgoing->link != closing.link) continue;
    if (outgoing->queued) {
      // The message was never posted and has no sequence number, so dropping it leaves no gap.
      auto& queue = outgoing->endpoint->queue;
      queue.erase(std::ranges::find(queue, outgoing.get()));
      --queued_;
      outgoing->queued = false;
      outgoing->status = Errc::peer_gone;
      try_complete(*outgoing);
      if (!outgoing->endpoint) continue;
    }
    outgoing->abandoned = true;
    outgoing->status = Errc::peer_gone;
    abandoned_ += outgoing->in_flight;
    if (outgoing->is_put())
      pending_.completions.push_back({{outgoing->token, Errc::peer_gone}, outgoing->link, outgoing->source});
  }
}

void Core::sweep_closing() {
  std::erase_if(closing_, [&](Closing& closing) {
    if (closing.link && closing.link->puts == 0) return true;
    if (closing.polls_left > 0) {
      --closing.polls_left;
      return false;
    }
    abort(closing);
    return true;
  });
}

void Core::on_shm_connect(const wire::Address& address) {
  if (!provider_.local_only) return;
  Reader reader(address.endpoint);
  if (std::string name = reader.text(); reader.ok()) shm_names_.emplace(address.nonce, std::move(name));
}

void Core::on_peer_left(std::uint64_t nonce, bool died) {
  if (!open_) return;
  if (const auto known = shm_names_.extract(nonce); known && died) remove_stale_shm_file(known.mapped());
  fail_endpoint(nonce, options_.abandon_polls);
}

void Core::check_processes() {
  for (const std::uint64_t nonce : waiter_.take_exited()) {
    if (const auto found = endpoints_.find(nonce); found != endpoints_.end())
      remove_stale_shm_file(found->second->name);
    fail_endpoint(nonce, 0);
  }
}

}  // namespace gossamer::ofi
