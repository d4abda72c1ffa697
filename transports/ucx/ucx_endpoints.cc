// Connection management of ucx::Core. See Endpoint for the rationale.
#include <sys/timerfd.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "transports/ucx/ucx_core.h"

namespace gossamer::ucx {
namespace {

constexpr unsigned kDirectAttempts = 100;  // attempts to send the hello to a local peer inline
constexpr unsigned kTicks = 8;             // timer ticks per wire_up_timeout

bool has_any(const std::string& lanes, std::initializer_list<std::string_view> transports) {
  return std::ranges::any_of(transports,
                             [&](std::string_view one) { return lanes.find(one) != std::string::npos; });
}

}  // namespace

// The UCX lanes of an endpoint, as text: " tcp/lo.0 (am am_bw#0)". UCX prints "#  lane[0]:  1:tcp/lo.0 md[1]
// -> md[1]/tcp/sysdev[255] am am_bw#0".
std::string Core::lanes(ucp_ep_h endpoint) {
  const std::string info = capture_output([&](FILE* to) { api().ucp_ep_print_info(endpoint, to); });
  std::string text;
  for (std::size_t at = info.find("lane["); at != std::string::npos; at = info.find("lane[", at + 1)) {
    const std::string line = info.substr(at, info.find('\n', at) - at);
    const std::size_t colon = line.find(':', line.find(':') + 1), last = line.rfind(']');
    if (colon == std::string::npos || last == std::string::npos) continue;
    text += ' ' + line.substr(colon + 1, line.find(' ', colon) - colon - 1) + " (" +
            line.substr(std::min(last + 2, line.size())) + ")";
  }
  return text;
}

bool Core::create_endpoint(const Address& address, Endpoint* endpoint, bool detects_failures) {
  ucp_ep_params_t params{};
  params.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE;
  params.address = reinterpret_cast<const ucp_address_t*>(address.endpoint.data());
  params.err_mode = detects_failures ? UCP_ERR_HANDLING_MODE_PEER : UCP_ERR_HANDLING_MODE_NONE;
  if (detects_failures) {
    params.field_mask |= UCP_EP_PARAM_FIELD_ERR_HANDLER;
    params.err_handler.cb = &Core::on_error;
    params.err_handler.arg = endpoint;
  }
  endpoint->detects_failures = detects_failures;
  return api().ucp_ep_create(worker_, &params, &endpoint->handle) == UCS_OK;
}

Result<std::shared_ptr<LinkState>> Core::connect(const Address& address, std::uint32_t id) {
  if (worker_ == nullptr) return fail(Errc::peer_gone, "this fabric has been shut down");
  if (address.machine != machine_ && needs_shared_memory(tls_))
    return fail(Errc::unsupported,
                "cannot share memory with the peer (is it in another container?), but UCX transports '" +
                    tls_ + "' require it; set transport.ucx_tls to tcp,self on all peers");
  const auto known = endpoints_.find(address.nonce);
  return new_link(id, known != endpoints_.end() ? known->second : open_endpoint(address));
}

std::shared_ptr<Endpoint> Core::open_endpoint(const Address& address, std::uint64_t answers) {
  auto endpoint = std::make_shared<Endpoint>();
  endpoint->core = this;
  endpoint->nonce = address.nonce;
  endpoint->generation = generations_[address.nonce].next_local++;
  endpoint->answers = answers;
  // UCX's shared memory does not support endpoints with error handling. If it were requested, UCX would
  // silently use a slower transport between two processes of one host.
  const bool is_local = machine_ != 0 && address.machine == machine_;
  // UCX does not detect a dead peer over shared memory, so watch its process instead.
  if (is_local && !waiter_.watch(address.process, address.nonce)) return nullptr;
  if (!create_endpoint(address, endpoint.get(), !is_local) &&
      (is_local || !create_endpoint(address, endpoint.get(), false)))
    return nullptr;
  endpoints_.emplace(address.nonce, endpoint);
  endpoint->direct = is_local && sends_inline_;
  const std::string lane_names = is_local ? std::string() : lanes(endpoint->handle);
  const bool over_tcp = has_any(lane_names, {" tcp/"});
  endpoint->wires_up = !over_tcp && endpoint->detects_failures && has_any(lane_names, {" rc_", " dc_"});
  endpoint->needs_handshake = is_local || over_tcp || endpoint->wires_up;
  if (endpoint->wires_up) add_rdma_endpoint();
  if (endpoint->needs_handshake) {
    ++unsent_hellos_;
    send_hello(*endpoint);
  } else {
    send_control(Kind::hello, *endpoint, 0);
  }
  return endpoint;
}

void Core::send_hello(Endpoint& endpoint) {
  std::string address = this->address();
  const Header header{.kind = Kind::hello,
                      .to = endpoint.nonce,
                      .from = nonce_,
                      .region = endpoint.answers,
                      .size = address.size(),
                      .sequence = endpoint.generation << kGenerationShift};
  // Pad the hello to the length of the longest message without a body: if UCX can send this one immediately,
  // it can send all of them.
  address.resize(std::max(address.size(), kNotificationSizeMax));
  if (endpoint.wires_up || !sends_inline_) {
    Outgoing* hello = prepare(header, {});
    hello->staged.reset(new std::byte[address.size()]);
    std::memcpy(hello->staged.get(), address.data(), address.size());
    *endpoint.hello_in_flight = true;
    hello->is_in_flight = endpoint.hello_in_flight;
    if (send_now(hello, endpoint.handle, hello->staged.get(), address.size(), false) != Errc::ok)
      return recycle(hello);
  } else {
    ucp_request_param_t params{};
    params.op_attr_mask = UCP_OP_ATTR_FLAG_FORCE_IMM_CMPL;
    const bool sent = api().ucp_am_send_nbx(endpoint.handle, kMessageId, &header, sizeof header,
                                            address.data(), address.size(), &params) == nullptr;
    // Not connected yet, or the local peer's queue is full: try again later. If the connection fails, UCX
    // calls on_error().
    if (!sent && (!endpoint.direct || ++endpoint.attempts < kDirectAttempts)) return;
    if (!sent) {  // this UCX may have smaller queue elements, so let it queue the messages
      endpoint.direct = false;
      send_control(Kind::hello, endpoint, 0);
    }
  }
  endpoint.hello_sent = true;
  --unsent_hellos_;
  if (endpoint.is_open()) send_held(endpoint);
}

void Core::advance_connections() {
  for (const ReceivedHello& hello : std::exchange(received_hellos_, {})) {
    const auto address = wire::unpack(hello.address);
    if (!address || !wire::check_reachable(*address, protocol_id())) {
      ++rejected_;
      continue;
    }
    auto found = endpoints_.find(address->nonce);
    // The peer has connected again, so its old connection is broken, although UCX has not reported it yet.
    if (found != endpoints_.end() && found->second->hello_received && found->second->detects_failures &&
        hello.generation > found->second->remote_generation) {
      // Unless it only reacted to this endpoint: the two sides would then replace theirs in turn forever.
      if (hello.answers == found->second->generation + 1) {
        found->second->remote_generation = hello.generation;
        continue;
      }
      fail_endpoint(address->nonce);
      found = endpoints_.end();
    }
    const std::shared_ptr<Endpoint> endpoint =
        found != endpoints_.end() ? found->second : open_endpoint(*address, hello.generation + 1);
    if (!endpoint || !endpoint->needs_handshake || std::exchange(endpoint->hello_received, true)) continue;
    endpoint->remote_generation = hello.generation;
    // Our hello may have gone to the peer's previous endpoint, so repeat it.
    if (hello.generation > 0 && endpoint->over_tcp() && !endpoint->failed &&
        std::exchange(endpoint->hello_sent, false))
      ++unsent_hellos_;
    if (endpoint->is_open()) send_held(*endpoint);
  }
  for (const Rejection& rejection : std::exchange(rejections_, {}))
    if (const auto found = endpoints_.find(rejection.from); found != endpoints_.end())
      send_control(Kind::rejected, *std::shared_ptr(found->second), rejection.to);
  if (unsent_hellos_ == 0 && waiting_for_room_ == 0) return;
  std::vector<std::shared_ptr<Endpoint>> waiting;  // a copy, because sending may remove endpoints
  for (const auto& [nonce, endpoint] : endpoints_)
    if ((endpoint->needs_handshake && !endpoint->hello_sent) || !endpoint->held.empty())
      waiting.push_back(endpoint);
  for (const auto& endpoint : waiting) {
    if (endpoint->failed) continue;
    if (endpoint->needs_handshake && !endpoint->hello_sent) {
      send_hello(*endpoint);
    } else if (endpoint->is_open()) {
      send_held(*endpoint);
    }
  }
}

void Core::add_rdma_endpoint() {
  if (rdma_endpoints_++ > 0) return;
  const auto timeout = std::chrono::duration_cast<std::chrono::nanoseconds>(options_.wire_up_timeout).count();
  const long tick = std::max<long>(timeout / kTicks, 1);
  itimerspec ticks{};
  ticks.it_value = ticks.it_interval = {.tv_sec = tick / 1'000'000'000, .tv_nsec = tick % 1'000'000'000};
  (void)::timerfd_settime(rdma_timer_.number(), 0, &ticks, nullptr);
}

void Core::check_rdma_endpoints() {
  std::uint64_t ticks = 0;
  if (::read(rdma_timer_.number(), &ticks, sizeof ticks) != sizeof ticks) return;
  std::vector<std::shared_ptr<Endpoint>> all;  // a copy, because sending may remove endpoints
  for (const auto& [nonce, endpoint] : endpoints_)
    if (endpoint->wires_up) all.push_back(endpoint);
  for (const auto& endpoint : all) {
    if (endpoint->is_wiring()) {
      if ((endpoint->wire_up_ticks += static_cast<unsigned>(ticks)) > kTicks) fail_endpoint(endpoint->nonce);
    } else if (endpoint->is_open() && !endpoint->failed && !*endpoint->ping_in_flight) {
      // An empty hello serves as the keepalive.
      Outgoing* const ping = prepare({.kind = Kind::hello, .to = endpoint->nonce}, {});
      *endpoint->ping_in_flight = true;
      ping->is_in_flight = endpoint->ping_in_flight;
      if (send(ping, *endpoint, nullptr, 0) != Errc::ok) recycle(ping);
    }
  }
}

// Stops the timer when the last RDMA endpoint is removed, so that it does not wake an idle fabric.
void Core::remove_rdma_endpoint() {
  constexpr itimerspec kNoTicks{};
  if (--rdma_endpoints_ == 0) (void)::timerfd_settime(rdma_timer_.number(), 0, &kNoTicks, nullptr);
}

bool Core::all_sent() const {
  return std::ranges::all_of(endpoints_, [](const auto& one) { return one.second->held.empty(); });
}

void Core::send_held(Endpoint& endpoint) {
  std::vector<Held> all = std::exchange(endpoint.held, {});
  for (std::size_t i = 0; i < all.size(); ++i) {
    const bool direct = endpoint.direct && all[i].size == 0;
    const Errc status = endpoint.failed
                            ? Errc::peer_gone
                            : send_now(all[i].outgoing, endpoint.handle, all[i].data, all[i].size, direct);
    if (status == Errc::ok) continue;
    if (status == Errc::would_block) {
      endpoint.held.assign(all.begin() + static_cast<std::ptrdiff_t>(i), all.end());
      return;
    }
    sent(all[i].outgoing, Errc::peer_gone);
    fail_endpoint(endpoint.nonce);
  }
}

// Reports the held messages as peer_gone: the puts of one link, or all messages if `link` is null.
void Core::fail_held(Endpoint& endpoint, const LinkState* link) {
  std::erase_if(endpoint.held, [&](const Held& held) {
    if (link != nullptr && (held.outgoing->link.get() != link || held.outgoing->kind() == Kind::notification))
      return false;
    sent(held.outgoing, Errc::peer_gone);
    return true;
  });
}

}  // namespace gossamer::ucx
