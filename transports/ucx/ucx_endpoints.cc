// Connection management of ucx::Core. See Endpoint for the rationale.
#include <fmt/format.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/serial.h"
#include "transports/ucx/ucx_core.h"

namespace gossamer::ucx {
namespace {

constexpr unsigned kDirectAttempts = 100;  // attempts to send the hello to a local peer inline
constexpr unsigned kTicks = 8;             // timer ticks per wire_up_timeout

}  // namespace

bool Core::create_endpoint(const std::string& worker, Endpoint* endpoint, bool detects_failures) {
  ucp_ep_params_t params{};
  params.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE;
  params.address = reinterpret_cast<const ucp_address_t*>(worker.data());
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
    return fail(
        Errc::unsupported,
        "cannot share memory with the peer, which is on another host or in another container, and UCX "
        "transports '" +
            tls_ +
            "' include neither TCP nor an RDMA device of this host; check the RDMA "
            "ports with `gossamer doctor`, or set transport.ucx_tls to tcp,self on all peers");
  if (const auto known = endpoints_.find(address.nonce); known != endpoints_.end())
    return new_link(id, known->second);
  GOSSAMER_TRY_ASSIGN(auto endpoint, open_endpoint(address));
  return new_link(id, std::move(endpoint));
}

Result<std::shared_ptr<Endpoint>> Core::open_endpoint(const Address& address, std::uint64_t answers) {
  Reader reader(address.endpoint);
  const std::string worker = reader.text();
  const std::string remote_device_key = reader.text();
  if (!reader.ok() || worker.empty()) return nullptr;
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
  const bool detects_failures = !is_local && create_endpoint(worker, endpoint.get(), true);
  if (!detects_failures && !create_endpoint(worker, endpoint.get(), false)) return nullptr;

  auto lanes = parse_lanes(capture_output([&](FILE* to) { api().ucp_ep_print_info(endpoint->handle, to); }));
  if (!lanes) {
    abandon(endpoint);
    return Failure(lanes.error());
  }
  endpoint->lanes = std::move(*lanes);
  choose_protocol(*endpoint, is_local, remote_device_key);

  endpoints_.emplace(address.nonce, endpoint);
  if (endpoint->wires_up) add_rdma_endpoint();
  if (endpoint->needs_handshake) {
    ++unsent_hellos_;
    send_hello(*endpoint);
  } else {
    send_control(Kind::hello, *endpoint, 0);
  }
  return endpoint;
}

// Gives up a new endpoint whose lanes are unknown. It may be in a wire-up, during which UCX would abort if it
// were closed; see Endpoint.
void Core::abandon(const std::shared_ptr<Endpoint>& endpoint) {
  endpoint->failed = true;
  endpoint->wires_up = true;
  waiter_.forget(endpoint->nonce);
  failed_.push_back(endpoint);
}

// Decides from an endpoint's lanes how its puts travel, and which handshake it needs.
void Core::choose_protocol(Endpoint& endpoint, bool is_local, const std::string& remote_device_key) {
  endpoint.direct = is_local && sends_inline_;
  RouteFacts facts{.lanes = endpoint.lanes,
                   .is_local = is_local,
                   .old_protocols = old_protocols_,
                   .writes_over_tcp = options_.writes_over_tcp,
                   .staging_cause = staging_cause_,
                   .can_unpack = can_unpack};
  endpoint.writes_host_memory = choose_route(facts).one_sided;
  facts.device_key = device_key_;
  facts.remote_device_key = remote_device_key;
  endpoint.route = choose_route(facts);

  const auto sends_over = [&](const char* transport) {
    return !is_local && std::ranges::any_of(endpoint.lanes, [&](const Lane& lane) {
      return lane.sends && lane.transport == transport;
    });
  };
  if (sends_over("srd")) must_poll_ = true;
  const bool over_tcp = sends_over("tcp");
  endpoint.wires_up =
      !over_tcp && endpoint.detects_failures && std::ranges::any_of(endpoint.lanes, &Lane::is_connected_rdma);
  endpoint.needs_handshake = is_local || over_tcp || endpoint.wires_up;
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

// Opens the reverse connection for a peer's hello, or completes its handshake.
void Core::receive_hello(const ReceivedHello& hello) {
  const auto address = wire::unpack(hello.address);
  if (!address || !wire::check_reachable(*address, protocol_id())) {
    ++rejected_;
    return;
  }
  std::shared_ptr<Endpoint> endpoint;
  if (const auto found = endpoints_.find(address->nonce); found != endpoints_.end()) endpoint = found->second;
  // The peer has connected again, so its old connection is broken, although UCX has not reported it yet.
  if (endpoint && endpoint->hello_received && endpoint->detects_failures &&
      hello.generation > endpoint->remote_generation) {
    // Unless it only reacted to this endpoint: the two sides would then replace theirs in turn forever.
    if (hello.answers == endpoint->generation + 1) {
      endpoint->remote_generation = hello.generation;
      return;
    }
    fail_endpoint(address->nonce);
    endpoint.reset();
  }
  // An error is reported when this side connects to the peer in turn.
  if (!endpoint) endpoint = open_endpoint(*address, hello.generation + 1).value_or(nullptr);
  if (!endpoint || !endpoint->needs_handshake || endpoint->hello_received) return;
  endpoint->hello_received = true;
  handshake_error_.clear();
  endpoint->remote_generation = hello.generation;
  // Our hello may have gone to the peer's previous endpoint, so repeat it.
  const bool may_repeat = endpoint->over_tcp() || (endpoint->wires_up && !*endpoint->hello_in_flight);
  if (hello.generation > 0 && may_repeat && !endpoint->failed && endpoint->hello_sent) {
    endpoint->hello_sent = false;
    ++unsent_hellos_;
  }
  if (endpoint->is_open()) send_held(*endpoint);
}

// Does the work that UCX's callbacks have deferred, and retries what could not be sent.
void Core::advance_connections() {
  for (const ReceivedHello& hello : std::exchange(received_hellos_, {})) receive_hello(hello);
  for (const Rejection& rejection : std::exchange(rejections_, {}))
    if (const auto found = endpoints_.find(rejection.from); found != endpoints_.end())
      send_control(Kind::rejected, *std::shared_ptr(found->second), rejection.to);
  if (unsent_hellos_ > 0 || waiting_for_room_ > 0) retry_waiting_endpoints();
}

void Core::retry_waiting_endpoints() {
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
    if (endpoint->is_wiring() || !endpoint->is_open()) {
      // Ticks that this process has missed do not count, because the peer could not reach it meanwhile.
      if (++endpoint->wire_up_ticks <= kTicks) continue;
      handshake_error_ =
          fmt::format("the RDMA handshake over {} did not complete within {:g} s", endpoint->route.transport,
                      std::chrono::duration<double>(options_.wire_up_timeout).count());
      fail_endpoint(endpoint->nonce);
    } else if (!endpoint->failed && !*endpoint->ping_in_flight) {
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
  return writes_ == 0 && std::ranges::all_of(endpoints_, [](const auto& one) {
           return one.second->held.empty() && one.second->awaiting_keys.empty();
         });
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
  const auto fails = [&](Outgoing* outgoing) {
    if (link != nullptr && (outgoing->link.get() != link || outgoing->kind() == Kind::notification))
      return false;
    sent(outgoing, Errc::peer_gone);
    return true;
  };
  std::erase_if(endpoint.held, [&](const Held& held) { return fails(held.outgoing); });
  std::erase_if(endpoint.awaiting_keys, fails);
}

}  // namespace gossamer::ucx
