#include "runtime/control/rendezvous.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <utility>

namespace gossamer::control {

using boost::system::error_code;

namespace {

// These limits keep a Join message within one frame, even with the longest transport address.
constexpr std::size_t kMaxConfigBytes = std::size_t{24} << 10;
constexpr std::size_t kMaxFailureBytes = std::size_t{6} << 10;

wire::Join make_request(const ControlOptions& options) {
  wire::Join join;
  join.set_protocol(kProtocolVersion);
  join.set_software_version(options.software_version);
  join.set_run_hash(options.run_hash);
  join.set_peers(static_cast<std::uint32_t>(options.peers));
  if (options.rank) join.set_rank(*options.rank);
  join.set_pid(::getpid());
  join.set_host(machine_name());
  join.set_instance(random_id());
  join.set_elastic(options.elastic);
  join.set_launch(options.launch);
  join.set_rejoin(options.former_run.has_value());
  if (options.former_run) join.set_progress(options.former_run->progress);
  std::size_t bytes = 0;
  for (const ConfigField& field : options.config_fields) {
    bytes += field.name.size() + field.value.size() + 16;
    if (bytes > kMaxConfigBytes) break;
    wire::ConfigField& encoded = *join.add_config_fields();
    encoded.set_name(field.name);
    encoded.set_value(field.value);
  }
  return join;
}

}  // namespace

Rendezvous::Rendezvous(boost::asio::io_context& io, const ControlOptions& options, Listener& listener,
                       LinkPool& links, RateLimitedWarnings& warnings, Log& log)
    : options_(options),
      listener_(listener),
      log_(log),
      coordinator_(options, links, warnings, log, std::bind_front(&Rendezvous::finish, this)),
      client_(io, options, links, log, std::bind_front(&Rendezvous::finish, this),
              [this] { become_coordinator(); }),
      request_(make_request(options)),
      timer_(io) {}

// Binds `port`, or a free port if it is 0. A forwarded port takes precedence.
Result<> Rendezvous::bind(std::uint16_t port) {
  const std::uint16_t first = options_.first_port;
  if (advertised_.port != 0) return bind_exactly(first != 0 ? first : advertised_.port);
  if (port != 0 || first == 0) return bind_exactly(port);
  const std::size_t last = std::min<std::size_t>(first + options_.peers - 1, 65535);
  for (std::size_t next = first; next <= last; ++next) {
    auto result = bind_exactly(static_cast<std::uint16_t>(next));
    if (result || result.error().code != Errc::address_in_use) return result;
  }
  return fail(
      Errc::address_in_use,
      fmt::format("ports {} to {} are in use on this machine; choose another control.port", first, last));
}

Result<> Rendezvous::bind_exactly(std::uint16_t port) {
  if (options_.host.empty()) {
    // Prefer a dual-stack socket, and fall back to IPv4 if the host has no IPv6.
    auto result = listener_.bind({boost::asio::ip::address_v6::any(), port}, true);
    if (result || result.error().code == Errc::address_in_use) return result;
  }
  return listener_.bind({listen_address_.bind, port}, false);
}

bool Rendezvous::bind_fallback_address() {
  return std::ranges::any_of(options_.fallback_addresses, [this](const std::string& text) {
    const auto address = parse_host_port(text);
    if (!address) return false;
    const auto resolved = resolve(address->host);
    return resolved && std::ranges::any_of(*resolved, is_local) && bind(address->port);
  });
}

bool Rendezvous::bind_former_port() {
  if (!options_.former_run) return false;
  const auto address = parse_host_port(options_.former_run->address);
  return address && bind(address->port);
}

Result<> Rendezvous::listen() {
  GOSSAMER_TRY_ASSIGN(listen_address_, resolve_listen_address(options_.host));
  if (!options_.advertise.empty()) {
    GOSSAMER_TRY_ASSIGN(advertised_, resolve_advertised(options_.advertise));
    listen_address_.advertise = advertised_.host;
    listen_address_.loopback_only = false;
  }
  // Cluster DNS may register a host only after its first process starts, so an unknown name counts as local.
  bool local = true;
  if (!options_.rendezvous.empty()) {
    GOSSAMER_TRY_ASSIGN(target_.address, parse_host_port(options_.rendezvous));
    if (const auto addresses = resolve(target_.address.host)) {
      configured_endpoint_.emplace(addresses->front(), target_.address.port);
      target_.loopback = std::ranges::all_of(*addresses, is_loopback);
      local = std::ranges::any_of(*addresses, [&](const IpAddress& address) {
        if (address.to_string() == advertised_.host) return true;
        const IpAddress& bound = listen_address_.bind;
        return bound.is_unspecified() ? is_local(address) : unmap_v4(address) == unmap_v4(bound);
      });
    }
  }

  const bool claim_port =
      local && options_.port == 0 && (options_.rank == PeerId{0} || options_.first_on_host);
  const std::uint16_t port = claim_port ? target_.address.port : options_.port;
  if (port == 0 && (bind_former_port() || (options_.first_port == 0 && bind_fallback_address()))) {
    start_as_coordinator_ = false;
  } else if (auto result = bind(port)) {
    start_as_coordinator_ = options_.rendezvous.empty() || (local && port == target_.address.port);
  } else if (claim_port && result.error().code == Errc::address_in_use) {
    log_.debug("control: {} is in use; connecting to it as a client", options_.rendezvous);
    target_.port_in_use = true;
    GOSSAMER_TRY(bind(0));
  } else {
    return result;
  }

  const Tcp::endpoint& endpoint = listener_.endpoint();
  request_.set_address(listen_address_.advertise);
  request_.set_control_port(advertised_.port != 0 ? advertised_.port : endpoint.port());
  // With configured ports, whichever peer has the rendezvous address coordinates, regardless of its rank.
  if (configured_endpoint_ && (options_.first_port != 0 || advertised_.port != 0)) {
    const bool forwarded = configured_endpoint_->address().to_string() == advertised_.host;
    start_as_coordinator_ =
        local && target_.address.port == (forwarded ? request_.control_port() : endpoint.port());
  }
  if (request_.rejoin()) start_as_coordinator_ = target_.port_in_use = false;
  request_.set_loopback_only(listen_address_.loopback_only);
  log_.debug("control: listening on {}, advertising {}",
             format_host_port(unmap_v4(endpoint.address()).to_string(), endpoint.port()), address());
  return {};
}

std::string Rendezvous::address() const {
  std::string host = listen_address_.advertise;
  if (host.empty()) host = target_.loopback ? "127.0.0.1" : primary_address().to_string();
  return format_host_port(host, request_.control_port());
}

void Rendezvous::start(std::string transport_address, const std::string& failure, RendezvousCallback done) {
  if (state_ != State::idle) return done(fail(Errc::invalid_argument, "join() can only be called once"));
  if (transport_address.size() > kTransportAddressLimit)
    return done(
        fail(Errc::invalid_argument, fmt::format("the transport address has {} bytes; the limit is {}",
                                                 transport_address.size(), kTransportAddressLimit)));
  request_.set_transport_address(std::move(transport_address));
  request_.set_failure(failure.substr(0, kMaxFailureBytes));
  done_ = std::move(done);
  next_log_ = steady_now() + std::chrono::seconds(5);
  set_timeout(options_.join_timeout, true);
  if (start_as_coordinator_) return become_coordinator();
  become_client();
}

void Rendezvous::become_client() {
  coordinator_.stop();
  state_ = State::client;
  client_.start(request_, target_);
}

void Rendezvous::form_run_alone() {
  wire::Join own = request_;
  if (const auto former = parse_host_port(options_.former_run->address); former && own.address().empty())
    own.set_address(former->host);
  finish(RendezvousState(own).roster(random_id()).map([](const wire::Roster& roster) {
    return RendezvousResult{roster, roster.coordinator(), {}, nullptr};
  }));
}

void Rendezvous::become_coordinator() {
  if (request_.rejoin()) return form_run_alone();
  client_.stop();
  state_ = State::coordinator;
  coordinator_.start(request_);
  // Across hosts, a wrong address is the most common cause of missing peers, so make it visible.
  if (coordinator_.failed() || target_.loopback || listen_address_.loopback_only)
    log_.debug("control: rendezvous for {} peers at {}", options_.peers, address());
  else
    log_.info("control: rendezvous for {} peers at {}", options_.peers, address());
  listener_.replay_deferred();
  coordinator_.progress();
}

bool Rendezvous::handle(ControlLink& link, const wire::Frame& frame) {
  if (frame.has_join()) return on_join(link, frame);
  if (frame.has_invitation()) {
    link.finish(kCloseTimeout);
    on_invitation(frame.invitation());
    return true;
  }
  if (frame.has_roster_request()) {
    if (state_ == State::client) {
      listener_.defer(link, frame);
    } else if (roster_ && frame.roster_request().run() == run_) {
      link.send(roster_);
      link.finish(options_.join_timeout);
    } else {
      send_rejection(link, wire::Rejection::NOT_IN_RUN, "not a member of that run");
    }
    return true;
  }
  // Another member can learn about this peer before this peer has received its roster.
  if (frame.has_hello() && state_ == State::client && frame.hello().to_instance() == request_.instance()) {
    listener_.defer(link, frame);
    return true;
  }
  return false;
}

bool Rendezvous::on_join(ControlLink& link, const wire::Frame& frame) {
  if (state_ != State::finished && (request_.rejoin() || frame.join().rejoin())) {
    answer_former_member(link, frame.join());
  } else if (frame.join().instance() == request_.instance()) {  // this peer has connected to itself
    link.send(make_redirect(""));
    link.finish(kCloseTimeout);
  } else if (state_ == State::finished) {
    return false;
  } else if (state_ == State::coordinator) {
    coordinator_.on_join(link, frame.join());
  } else if (state_ == State::idle && start_as_coordinator_) {
    listener_.defer(link, frame);  // until start()
  } else {
    // A loopback target is on this host, which the client has just reached at the link's local address.
    const std::string host =
        target_.loopback ? unmap_v4(link.local().address()).to_string() : target_.address.host;
    link.send(make_redirect(format_host_port(host, target_.address.port)));
    link.finish(kCloseTimeout);
  }
  return true;
}

// At least one of the two peers was a member before, and neither is one now.
void Rendezvous::answer_former_member(ControlLink& link, const wire::Join& join) {
  wire::Frame frame;
  wire::Rejection& rejection = *frame.mutable_rejection();
  rejection.set_code(wire::Rejection::NOT_IN_RUN);
  rejection.set_reason("not a member of a run in progress");
  if (join.run_hash() == request_.run_hash()) {
    if (request_.rejoin()) rejection.set_progress(request_.progress());
    rejection.set_rank(request_.rank());
    // A run that the live peers form again loses less than one that starts from a checkpoint.
    if (state_ == State::coordinator && join.progress() > 0) coordinator_.postpone_start();
  }
  link.send(frame);
  link.finish(kRejectionTimeout);
}

void Rendezvous::on_invitation(const wire::Invitation& invitation) {
  const auto address = parse_host_port(invitation.address());
  const bool same_run =
      invitation.protocol() == kProtocolVersion && invitation.run_hash() == options_.run_hash;
  const bool coordinating =
      state_ == State::idle ? start_as_coordinator_ : state_ == State::coordinator && !coordinator_.failed();
  if (!options_.elastic || !address || !same_run || !coordinating)
    return log_.debug("control: ignoring an invitation from {}", invitation.address());

  log_.info("control: the run is already in progress; rejoining through {}", invitation.address());
  target_ = {.address = *address, .loopback = is_loopback_literal(address->host)};
  client_.set_fallbacks(invitation.fallback_addresses());
  start_as_coordinator_ = false;
  if (state_ == State::idle) return listener_.replay_deferred();  // redirects the deferred requests
  wire::Frame redirect = make_redirect(invitation.address());
  *redirect.mutable_redirect()->mutable_fallback_addresses() = invitation.fallback_addresses();
  coordinator_.redirect_all(redirect);
  become_client();
}

wire::Frame Rendezvous::make_redirect(const std::string& address) const {
  wire::Frame frame;
  frame.mutable_redirect()->set_instance(request_.instance());
  frame.mutable_redirect()->set_address(address);
  return frame;
}

void Rendezvous::on_key_mismatch(const ControlLink& link) {
  if (state_ == State::coordinator) coordinator_.on_key_mismatch(link);
}

void Rendezvous::set_timeout(Duration timeout, bool extendable) {
  timer_.expires_after(timeout);
  timer_.async_wait([this, extendable](error_code error) {
    if (error || !done_) return;
    if (state_ == State::coordinator) return coordinator_.on_timeout();
    // The coordinator times out at about the same time and sends a more detailed error.
    if (extendable && client_.waiting_at_coordinator()) return set_timeout(std::chrono::seconds(1), false);
    client_.on_timeout();
  });
}

std::string Rendezvous::waiting_for() const {
  return state_ == State::coordinator ? "the other peers; " + coordinator_.status() : client_.waiting_for();
}

void Rendezvous::tick() {
  const std::size_t joined = state_ == State::coordinator ? coordinator_.joined() : client_.joined();
  if (done_ && joined > most_joined_) {
    most_joined_ = joined;
    set_timeout(options_.join_timeout, true);
  }
  if (done_ && steady_now() > next_log_) {
    log_.info("control: waiting for {}", waiting_for());
    next_log_ = steady_now() + std::chrono::minutes(1);
  }
  if (state_ == State::coordinator) coordinator_.tick();
}

void Rendezvous::cancel() {
  if (done_) finish(fail(Errc::interrupted, "interrupted while waiting for " + waiting_for()));
}

void Rendezvous::finish(Result<RendezvousResult> result) {
  state_ = State::finished;
  timer_.cancel();
  client_.stop();
  coordinator_.stop();
  if (result) run_ = result->roster.run(), roster_ = result->encoded;
  // Reject deferred connections before reporting a failure, after which the process may exit.
  if (!result) listener_.replay_deferred();
  std::exchange(done_, nullptr)(std::move(result));
}

}  // namespace gossamer::control
