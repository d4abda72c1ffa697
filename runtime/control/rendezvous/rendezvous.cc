#include "runtime/control/rendezvous/rendezvous.h"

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

Result<HostPort> former_address(const ControlOptions& options) {
  return parse_host_port(options.former_run ? options.former_run->address : "");
}

wire::Join make_request(const ControlOptions& options) {
  wire::Join join;
  join.set_protocol(kProtocolVersion);
  join.set_software_version(options.software_version);
  join.set_run_hash(options.run_hash);
  join.set_peers(static_cast<std::uint32_t>(options.peers));
  join.set_rank(options.rank);
  join.set_pid(::getpid());
  join.set_host(machine_name());
  join.set_instance(random_id());
  join.set_elastic(options.elastic);
  join.set_launch(options.launch);
  join.set_bandwidth(static_cast<std::uint64_t>(options.bandwidth));
  join.mutable_fingerprints()->set_script(options.fingerprints.script);
  join.set_rejoin(options.former_run.has_value());
  if (options.former_run) join.set_progress(options.former_run->progress);
  if (const auto former = former_address(options); former && !options.former_run->outbound_only)
    join.set_former_address(former->host);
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
      request_(make_request(options)),
      coordinator_(options, links, warnings, log, std::bind_front(&Rendezvous::finish, this)),
      client_(io, options, links, log, std::bind_front(&Rendezvous::finish, this),
              [this] { become_coordinator(); }),
      discovery_(io, options, request_.instance(), links, std::bind_front(&Rendezvous::on_announcement, this),
                 std::bind_front(&Rendezvous::on_other_coordinator, this)),
      timer_(io) {}

std::uint16_t Rendezvous::wanted_slot() const {
  if (const auto former = former_address(options_); former && former->slot != 0) return former->slot;
  const bool may_coordinate = options_.rank == 0 || options_.first_on_host;
  return slot_or_first(may_coordinate ? target_.address.slot : options_.first_slot);
}

// Binds `port`, or the configured or a free port if it is 0. A forwarded port takes precedence.
Result<> Rendezvous::bind(std::uint16_t port, bool shared) {
  const std::uint16_t configured = options_.shared_port != 0 ? options_.shared_port : advertised_.port;
  if (port == 0 || advertised_.port != 0) port = configured;
  return bind_exactly(port, port != 0 && (shared || port == configured));
}

Result<> Rendezvous::bind_exactly(std::uint16_t port, bool shared) {
  const std::uint16_t slot = shared ? wanted_slot() : std::uint16_t{0};
  if (options_.host.empty()) {
    // Prefer a dual-stack socket, and fall back to IPv4 if the host has no IPv6.
    auto result = listener_.bind({boost::asio::ip::address_v6::any(), port}, true, slot);
    if (result || result.error().code == Errc::address_in_use) return result;
  }
  return listener_.bind({listen_address_.bind, port}, false, slot);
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
  const auto address = former_address(options_);
  if (!address) return false;
  const bool shared = address->slot != 0;
  std::uint16_t port = address->port;
  if (shared && options_.shared_port != 0) port = options_.shared_port;
  return bind(port, shared).has_value();
}

// Returns whether the rendezvous address belongs to this host.
Result<bool> Rendezvous::resolve_target() {
  if (options_.rendezvous.empty()) return true;
  GOSSAMER_TRY_ASSIGN(target_.address, parse_host_port(options_.rendezvous));
  const auto addresses = resolve(target_.address.host);
  // Cluster DNS may register a host only after its first process starts, so an unknown name counts as local.
  if (!addresses) return true;
  target_addresses_ = *addresses;
  if (slot_or_first(target_.address.slot) == 1)
    configured_endpoint_.emplace(addresses->front(), target_.address.port);
  target_.loopback = std::ranges::all_of(*addresses, is_loopback);
  return std::ranges::any_of(*addresses, [&](const IpAddress& address) {
    if (address.to_string() == advertised_.host) return true;
    const IpAddress& bound = listen_address_.bind;
    if (bound.is_unspecified()) return is_local(address);
    return unmap_v4(address) == unmap_v4(bound);
  });
}

Result<> Rendezvous::choose_port(bool is_local_target) {
  const bool wants_target = options_.port == 0 && (options_.rank == 0 || options_.first_on_host);
  const bool claims_port = wants_target && is_local_target;
  const std::uint16_t port = claims_port ? target_.address.port : options_.port;
  if (port == 0 && bind_former_port()) return {};
  if (port == 0 && options_.shared_port == 0) {
    if (bind_fallback_address()) return {};
    // The public address of a cloud VM is on none of its interfaces.
    if (wants_target && !is_local_target && !target_.loopback && bind(target_.address.port, true)) return {};
  }
  const Result<> result = bind(port, claims_port && target_.address.slot != 0);
  if (result)
    start_as_coordinator_ = options_.rendezvous.empty() || (is_local_target && port == target_.address.port);
  if (result || !claims_port || result.error().code != Errc::address_in_use) return result;
  log_.debug("control: {} is in use; connecting to it as a client", options_.rendezvous);
  target_.port_in_use = true;
  return bind(0);
}

void Rendezvous::describe_port() {
  const Tcp::endpoint& endpoint = listener_.endpoint();
  request_.set_address(listen_address_.advertise);
  request_.set_control_port(advertised_.port != 0 ? advertised_.port : endpoint.port());
  request_.set_loopback_only(listen_address_.loopback_only);
  wire::Place& place = *request_.mutable_place();
  place.set_machine(options_.machine != 0 ? options_.machine : machine_id());
  place.set_address(endpoint.address().is_unspecified() ? "127.0.0.1" : endpoint.address().to_string());
  place.set_port(endpoint.port());
  place.set_slot(listener_.slot());
}

// REQUIRES: the rendezvous address has resolved to this host.
bool Rendezvous::listens_at_target() const {
  const bool forwarded = target_addresses_.front().to_string() == advertised_.host;
  const std::uint32_t own_port = forwarded ? request_.control_port() : request_.place().port();
  return target_.address.port == own_port;
}

Result<> Rendezvous::listen() {
  GOSSAMER_TRY_ASSIGN(listen_address_, resolve_listen_address(options_.host));
  if (!options_.advertise.empty()) {
    GOSSAMER_TRY_ASSIGN(advertised_, resolve_advertised(options_.advertise));
    listen_address_.advertise = advertised_.host;
    listen_address_.loopback_only = false;
  }
  GOSSAMER_TRY_ASSIGN(const bool local, resolve_target());
  GOSSAMER_TRY(choose_port(local));
  describe_port();

  // With configured ports, whichever peer has the rendezvous address coordinates, regardless of its rank.
  if (!target_addresses_.empty() && (options_.shared_port != 0 || advertised_.port != 0))
    start_as_coordinator_ = local && listens_at_target();
  may_be_mapped_ = !local && (options_.rank == 0 || options_.fallback_addresses.empty());
  const bool has_other_slot =
      !options_.rendezvous.empty() && slot_or_first(listener_.slot()) != slot_or_first(target_.address.slot);
  if (has_other_slot || request_.rejoin()) start_as_coordinator_ = may_be_mapped_ = false;
  if (request_.rejoin()) target_.port_in_use = false;
  target_.slot_in_use = has_other_slot && local && options_.rank == 0 && !request_.rejoin() &&
                        configured_endpoint_ && listens_at_target();
  const Tcp::endpoint& endpoint = listener_.endpoint();
  log_.debug("control: listening on {}, advertising {}",
             format_host_port(unmap_v4(endpoint.address()).to_string(), endpoint.port()), address());
  return {};
}

std::string Rendezvous::address() const {
  std::string host = listen_address_.advertise;
  if (host.empty()) host = target_.loopback ? "127.0.0.1" : primary_address().to_string();
  return format_host_port(host, request_.control_port(), listener_.slot() > 1 ? listener_.slot() : 0);
}

void Rendezvous::recognize_own_address(const wire::Join& join) {
  if (!may_be_mapped_ || state_ != State::client || client_.has_found_run() || join.rejoin()) return;
  const auto own = std::ranges::find(target_addresses_, join.contacted(), [this](const IpAddress& address) {
    return format_host_port(address.to_string(), target_.address.port);
  });
  if (own == target_addresses_.end()) return;
  may_be_mapped_ = false;
  if (options_.advertise.empty()) {
    advertised_ = {own->to_string(), target_.address.port};
    listen_address_.advertise = advertised_.host;
    describe_port();
  }
  become_coordinator();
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
  answered_at_ = steady_now();
  client_.start(request_, target_);
}

void Rendezvous::form_run_alone() {
  wire::Join own = request_;
  if (const auto former = former_address(options_); former && own.address().empty())
    own.set_address(former->host);
  finish(RendezvousState(own).roster(random_id()).transform([](const wire::Roster& roster) {
    return RendezvousResult{roster, roster.coordinator(), {}, nullptr};
  }));
}

void Rendezvous::become_coordinator() {
  if (request_.rejoin()) return form_run_alone();
  client_.stop();
  state_ = State::coordinator;
  invited_.clear();
  coordinator_.start(request_);
  const std::size_t expected = options_.initial_peers > 0 ? options_.initial_peers : options_.peers;
  // Across hosts, a wrong address is the most common cause of missing peers, so make it visible.
  if (coordinator_.failed() || target_.loopback || listen_address_.loopback_only)
    log_.debug("control: rendezvous for {} peers at {}", expected, address());
  else
    log_.info("control: rendezvous for {} peers at {}", expected, address());
  discovery_.tick();
  listener_.replay_deferred();
  coordinator_.progress();
}

bool Rendezvous::handle(ControlLink& link, const wire::Frame& frame) {
  if (frame.has_join()) return on_join(link, frame);
  if (frame.has_run_announcement()) {
    on_call(link, frame.run_announcement());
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
    std::string host = target_.address.host;
    if (target_.loopback) host = unmap_v4(link.local().address()).to_string();
    link.send(make_redirect(format_host_port(host, target_.address.port, target_.address.slot)));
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

bool Rendezvous::should_stand_in() const {
  return options_.stand_in_after && state_ == State::client && !request_.rejoin() &&
         request_.failure().empty() && steady_now() - answered_at_ >= *options_.stand_in_after;
}

bool Rendezvous::invite(ControlLink& link, const wire::JoinQuery& query) {
  if (state_ != State::coordinator || coordinator_.failed() || query.run_hash() != options_.run_hash ||
      query.instance() == 0 || query.instance() == request_.instance())
    return false;
  if (invited_.size() < options_.peers) invited_.insert(query.instance());
  link.send(make_redirect(""));
  link.finish(kCloseTimeout);
  return true;
}

void Rendezvous::on_other_coordinator(const HostPort& address, std::uint64_t instance) {
  if (state_ != State::coordinator || coordinator_.failed()) return;
  // Of two that have found each other, only one may yield.
  if (invited_.contains(instance) && request_.instance() < instance) return coordinator_.postpone_start();
  log_.info("control: joining the rendezvous at {}", address.text());
  target_ = {.address = address, .loopback = is_loopback_literal(address.host)};
  coordinator_.redirect_all(make_redirect(address.text()));
  become_client();
}

bool Rendezvous::is_own_run(const wire::RunAnnouncement& announcement) const {
  return options_.elastic && announcement.protocol() == kProtocolVersion &&
         announcement.run_hash() == options_.run_hash;
}

// The leader of a run has opened `link`. If this peer cannot connect to the members, it joins on that link.
void Rendezvous::on_call(ControlLink& link, const wire::RunAnnouncement& announcement) {
  const bool has_no_address =
      state_ == State::coordinator && !coordinator_.failed() && announcement.address().empty();
  const bool is_stuck = state_ == State::client && client_.is_stuck();
  if (!is_own_run(announcement) || !(has_no_address || is_stuck)) {
    link.finish(kCloseTimeout);
    return on_announcement(announcement);
  }
  log_.info("control: the run is in progress; joining on the connection that its leader has opened");
  if (has_no_address) {
    wire::Frame retry;
    retry.mutable_rejection()->set_code(wire::Rejection::NOT_IN_RUN);
    retry.mutable_rejection()->set_reason("it is joining a run in progress");
    coordinator_.redirect_all(retry);
    become_client();
  }
  client_.join_over(link);
}

void Rendezvous::on_announcement(const wire::RunAnnouncement& announcement) {
  const auto address = parse_host_port(announcement.address());
  const bool will_coordinate = state_ == State::idle && start_as_coordinator_;
  const bool coordinating = will_coordinate || (state_ == State::coordinator && !coordinator_.failed());
  if (!address || !is_own_run(announcement) || !coordinating)
    return log_.debug("control: ignoring an announcement from {}", announcement.address());

  log_.info("control: the run is already in progress; joining through {}", announcement.address());
  target_ = {.address = *address, .loopback = is_loopback_literal(address->host)};
  client_.set_fallbacks(announcement.fallback_addresses());
  start_as_coordinator_ = false;
  if (state_ == State::idle) return listener_.replay_deferred();  // redirects the deferred requests
  wire::Frame redirect = make_redirect(announcement.address());
  *redirect.mutable_redirect()->mutable_fallback_addresses() = announcement.fallback_addresses();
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
  if (state_ == State::coordinator) return "the other peers; " + coordinator_.status();
  return client_.waiting_for();
}

void Rendezvous::tick() {
  const std::size_t joined = state_ == State::coordinator ? coordinator_.joined() : client_.joined();
  if (done_ && joined > most_joined_) {
    most_joined_ = joined;
    set_timeout(options_.join_timeout, true);
  }
  if (done_ && steady_now() > next_log_) {
    log_.info("control: waiting for {}", waiting_for());
    next_log_ = steady_now() + std::chrono::seconds(55);
  }
  if (state_ == State::client && client_.is_accepted()) answered_at_ = steady_now();
  if (should_stand_in()) {
    log_.info("control: no coordinator has answered at {}; this peer stands in for it", options_.rendezvous);
    become_coordinator();
  }
  if (state_ != State::coordinator) return;
  discovery_.tick();
  if (discovery_.is_searching()) coordinator_.postpone_start();
  coordinator_.tick();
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
