#include "runtime/control/rendezvous/rendezvous_client.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "runtime/control/mesh/member_table.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

constexpr Duration kReplyTimeout = std::chrono::seconds(3);
constexpr auto kMinBackoff = std::chrono::milliseconds(20);
constexpr auto kMaxBackoff = std::chrono::milliseconds(500);
// Connection failures are normal while peers start, so log only after this many (about two seconds).
constexpr std::size_t kFailuresBeforeLogging = 8;
// A rejoining peer assumes that the run has ended after this many failures, plus two per fallback address.
constexpr std::size_t kMaxRejoinFailures = 6;

// The time for connecting, and then for the reply. It grows, because a congested link, a slow name server or
// an overloaded peer would otherwise fail every attempt. The Connector still gives up early on a silent
// address.
Duration reply_timeout(int abandoned_attempts) {
  return kReplyTimeout * (1 << std::min(abandoned_attempts, 16));
}

Errc to_errc(wire::Rejection::Code code) {
  switch (code) {
    case wire::Rejection::VERSION:
    case wire::Rejection::KEY:
    case wire::Rejection::MISMATCH:
    case wire::Rejection::RUN: return Errc::version;
    case wire::Rejection::RANK:
    case wire::Rejection::DUPLICATE: return Errc::invalid_argument;
    case wire::Rejection::STARTED:
    case wire::Rejection::UNREACHABLE: return Errc::unsupported;
    case wire::Rejection::FAILED: return Errc::aborted;
    case wire::Rejection::FINISHED: return Errc::finished;
    case wire::Rejection::INCOMPLETE:
    case wire::Rejection::EVICTED: return Errc::timed_out;
    default: return Errc::corrupt;
  }
}

bool suggests_another_job(Errc code) {
  return code == Errc::version || code == Errc::unsupported || code == Errc::corrupt;
}

Result<> validate_roster(const wire::Roster& roster, const wire::Join& request) {
  const auto invalid = [](const std::string& reason) {
    return fail(Errc::corrupt, "the coordinator sent an invalid roster: " + reason);
  };
  const std::size_t peers = request.peers();
  if (static_cast<std::size_t>(roster.members_size()) != peers) return invalid("wrong number of peers");
  if (roster.started() && !request.elastic()) return invalid("the run has already started");
  std::set<PeerId> departed;  // ranks that never joined have no address
  for (const wire::MembershipChange& change : roster.changes())
    if (change.has_departure() && request.elastic()) departed.insert(change.departure().rank());
  const PeerId self = request.rank();
  for (PeerId rank = 0; rank < peers; ++rank) {
    const wire::Member& member = roster.members(static_cast<int>(rank));
    if (member.rank() != rank || !(is_valid(member, peers) || departed.contains(rank)))
      return invalid("malformed member");
    if ((member.instance() == request.instance()) != (rank == self))
      return invalid("wrong rank for this peer");
  }
  if (roster.coordinator() >= peers || roster.coordinator() == self) return invalid("wrong coordinator rank");
  for (const wire::MembershipChange& change : roster.changes()) {
    const PeerId rank = change.has_departure() ? change.departure().rank() : change.arrival().member().rank();
    if (rank >= peers || (rank == self && change.has_departure()))
      return invalid("malformed membership change");
  }
  return {};
}

}  // namespace

RendezvousClient::RendezvousClient(boost::asio::io_context& io, const ControlOptions& options,
                                   LinkPool& links, Log& log, RendezvousCallback done,
                                   std::function<void()> elected)
    : io_(io),
      options_(options),
      links_(links),
      log_(log),
      done_(std::move(done)),
      elected_(std::move(elected)),
      timer_(io) {
  for (const std::string& text : options.fallback_addresses)
    if (auto address = parse_host_port(text)) configured_.push_back(std::move(*address));
  if (!options.former_run) return;
  for (const std::string& text : options.former_run->addresses)
    if (auto address = parse_host_port(text)) {
      former_[address->text()] = Presence::ahead;
      configured_.push_back(std::move(*address));
    }
}

void RendezvousClient::start(wire::Join request, Target target) {
  request_ = std::move(request);
  target_ = std::move(target);
  if (options_.former_run)
    begin_attempt_after(options_.former_run->delay);
  else
    begin_attempt();
}

void RendezvousClient::stop() {
  disconnect(link_);
  disconnect(coordinator_link_);
}

// Also cancels all pending operations.
void RendezvousClient::disconnect(LinkPtr& link) {
  ++generation_;
  timer_.cancel();
  if (connector_) connector_->cancel();
  if (!link) return;
  links_.set_handler(link, nullptr);
  std::exchange(link, nullptr)->finish(kCloseTimeout);
}

void RendezvousClient::set_fallbacks(const google::protobuf::RepeatedPtrField<std::string>& addresses) {
  if (addresses.empty()) return;
  fallbacks_.clear();
  for (const std::string& text : addresses)
    if (auto address = parse_host_port(text)) fallbacks_.push_back(std::move(*address));
}

void RendezvousClient::begin_attempt() {
  redirected_by_.clear();
  accepted_ = false;
  std::vector<HostPort> addresses{target_.address};
  addresses.insert(addresses.end(), fallbacks_.begin(), fallbacks_.end());
  addresses.insert(addresses.end(), configured_.begin(), configured_.end());
  const bool expects_stranger = target_.port_in_use && !options_.first_on_host;
  contact(addresses[attempts_++ % addresses.size()], addresses.size() == 1 && !expects_stranger);
}

void RendezvousClient::contact(HostPort address, bool last_resort) {
  disconnect(link_);
  last_resort_ = last_resort;
  request_sent_ = false;
  contacted_ = address.text();
  contacted_slot_ = address.slot;
  expect_reply(reply_timeout(abandoned_));
  const Connector::Request request{.address = address.host,
                                   .port = address.port,
                                   .slot = address.slot,
                                   .translate = std::bind_front(&RendezvousClient::avoid_gateway, this)};
  connector_ =
      Connector::start(io_, request, std::bind_front(&RendezvousClient::on_connected, this, address));
}

void RendezvousClient::join_over(ControlLink& link) {
  stop();
  redirected_by_.clear();
  accepted_ = false;
  contacted_ = link.remote_name();
  link_ = link.shared_from_this();
  links_.set_handler(link_, this);
  link.set_body_limit(kRosterBodyLimit);
  request_.set_source(unmap_v4(link.local().address()).to_string());
  request_.clear_contacted();
  request_sent_ = false;
  expect_reply(reply_timeout(abandoned_));
  on_idle(link);
}

// A gateway may not lead back to the port that this peer shares.
Tcp::endpoint RendezvousClient::avoid_gateway(const Tcp::endpoint& endpoint) const {
  if (endpoint.address().to_string() != request_.address() || endpoint.port() != request_.control_port())
    return endpoint;
  const wire::Place& place = request_.place();
  return {boost::asio::ip::make_address(place.address()), static_cast<std::uint16_t>(place.port())};
}

void RendezvousClient::on_connected(const HostPort& address, error_code error, const SocketPtr& socket) {
  if (is_unknown_host(error))
    return retry("host name '" + address.host + "' does not resolve: " + error.message());
  if (error)
    return retry("cannot connect to " + contacted_ + ": " + error.message(),
                 error == boost::asio::error::connection_refused ? Presence::vacant : Presence::silent);
  link_ = links_.add(std::move(*socket), ControlLink::Direction::outbound, this, kRosterBodyLimit);
  request_.set_source(unmap_v4(link_->local().address()).to_string());
  request_.set_contacted(
      format_host_port(unmap_v4(link_->remote().address()).to_string(), link_->remote().port()));
  ++generation_;  // disarms the timeout for connecting
  if (!last_resort_) expect_reply(reply_timeout(abandoned_));
  if (link_->open()) on_idle(*link_);
}

// The request follows the TLS handshake, so that waiting for a slow coordinator does not look like clock
// skew.
void RendezvousClient::on_idle(ControlLink& link) {
  if (std::exchange(request_sent_, true)) return;
  request_.set_time_ns(Duration(std::chrono::system_clock::now().time_since_epoch()).count());
  wire::Frame frame;
  if (coordinator_link_)
    frame.mutable_roster_request()->set_run(run_);
  else
    *frame.mutable_join() = request_;
  link.send(frame);
}

void RendezvousClient::expect_reply(Duration timeout) {
  timer_.expires_after(timeout);
  timer_.async_wait([this, generation = generation_, timeout](error_code error) {
    if (error || generation != generation_) return;
    ++abandoned_;
    if (link_) links_.abort(std::exchange(link_, nullptr));
    retry(fmt::format("no response from {} within {:.1f} s", contacted_, seconds(timeout)));
  });
}

void RendezvousClient::record(Presence presence) {
  const auto found = former_.find(contacted_);
  if (found == former_.end()) return;
  if (std::exchange(found->second, presence) != presence) {
    changed_at_ = steady_now();
    confirmed_.clear();
  }
  confirmed_.insert(contacted_);
}

std::size_t RendezvousClient::count(Presence presence) const {
  return static_cast<std::size_t>(
      std::ranges::count_if(former_, [&](const auto& entry) { return entry.second == presence; }));
}

bool RendezvousClient::run_is_gone() const {
  if (!options_.former_run || count(Presence::ahead) > 0) return false;
  if (count(Presence::waiting) == former_.size()) return true;
  // Fewer than min_peers members do not train. The others must be a majority, or every side of a partition
  // would form a run.
  const std::size_t silent = count(Presence::silent);
  if (silent > 0 && (request_.progress() == 0 || silent >= options_.min_peers || 2 * silent > former_.size()))
    return false;
  // A port is also closed while its peer is between two sessions.
  return confirmed_.size() == former_.size() && steady_now() - changed_at_ >= options_.heartbeat_timeout;
}

// Returns false if this peer should give up its place in the roster and join again. Only an elastic run would
// admit it then, so others keep asking for as long as the coordinator may have the roster.
bool RendezvousClient::retry_roster(const std::string& reason, Presence presence) {
  const bool repeats = contacted_ == coordinator_.text();
  if (repeats && (options_.elastic || presence != Presence::silent)) return false;
  log_.debug("control: {}; requesting the roster from the coordinator", reason);
  disconnect(link_);
  timer_.expires_after(repeats ? Duration(kMaxBackoff) : Duration::zero());
  timer_.async_wait([this, generation = generation_](error_code error) {
    if (!error && generation == generation_) contact(coordinator_, true);
  });
  return true;
}

void RendezvousClient::retry(const std::string& reason, Presence presence) {
  if (coordinator_link_ && retry_roster(reason, presence)) return;
  stop();
  record(presence);
  if (run_is_gone()) {
    // The members that evicted a lone peer may have finished the run.
    if (request_.progress() > 0 && (options_.former_run->lost_quorum || count(Presence::waiting) > 0))
      return elected_();
    return report_failure({Errc::peer_gone, "no other member is still training"});
  }
  if (options_.elastic && presence == Presence::silent && !redirected_by_.empty()) request_.set_relay(true);
  last_failure_ = reason;
  if (consecutive_failures_ == kFailuresBeforeLogging && !target_.loopback)
    log_.info("control: {}; retrying until timeouts.{} expires", reason,
              request_.rejoin() ? "rejoin" : "join");
  else
    log_.debug("control: {}; retrying", reason);
  // Only rank 0 binds the rendezvous port in this case, so whatever holds it is not a peer, unless it sent a
  // redirect. The leader that it named may have just died.
  if (target_.port_in_use && !options_.first_on_host && fallbacks_.empty() && !rejoining_ &&
      redirected_by_.empty())
    return report_failure({Errc::address_in_use, reason});
  if (rejoining_ && !request_.rejoin() &&
      consecutive_failures_ > kMaxRejoinFailures + 2 * (fallbacks_.size() + configured_.size()))
    return report_failure(
        {Errc::timed_out, "lost all members while this peer was waiting to rejoin: " + status_});

  const int factor = 1 << std::min<std::size_t>(consecutive_failures_++, 5);
  // A former member may have thousands of addresses, so it pauses only between passes over them.
  const bool pauses = !request_.rejoin() || attempts_ % (1 + fallbacks_.size() + configured_.size()) == 0;
  const Duration backoff = pauses ? std::min(kMaxBackoff, kMinBackoff * factor) : kMinBackoff;
  // The jitter spreads out peers that a launcher has started at the same moment.
  begin_attempt_after(backoff / 2 + backoff * static_cast<int>(random_id() % 1001) / 1000);
}

void RendezvousClient::begin_attempt_after(Duration delay) {
  timer_.expires_after(delay);
  timer_.async_wait([this, generation = generation_](error_code error) {
    if (!error && generation == generation_) begin_attempt();
  });
}

void RendezvousClient::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  switch (frame.message_case()) {
    case wire::Frame::kRedirect: return on_redirect(frame.redirect());
    case wire::Frame::kRejection: return on_rejection(link, frame.rejection());
    case wire::Frame::kWaiting: return on_waiting(frame.waiting());
    case wire::Frame::kRosterSource: return on_roster_source(frame.roster_source());
    case wire::Frame::kRoster: return on_roster(frame);
    default: return on_malformed(link, "unexpected reply to a join request");
  }
}

void RendezvousClient::on_redirect(const wire::Redirect& redirect) {
  record(Presence::ahead);
  set_fallbacks(redirect.fallback_addresses());
  if (redirect.instance() == request_.instance()) {
    // A run in progress redirected this peer to its own previous incarnation.
    if (!fallbacks_.empty()) return retry("redirected to a peer that has exited");
    if (!configured_.empty() && options_.rank != 0) return retry(contacted_ + " is this peer's own address");
    if (redirected_by_.empty() || request_.instance() < *redirected_by_.begin()) return elected_();
    return retry("the rendezvous addresses form a cycle; another peer will become the coordinator");
  }
  if (!redirected_by_.insert(redirect.instance()).second)
    return retry("the redirects from " + options_.rendezvous + " form a cycle");
  auto address = parse_host_port(redirect.address());
  if (!address) return retry("invalid redirect: " + address.error().message);
  log_.debug("control: redirected from {} to {}", contacted_, redirect.address());
  contact(std::move(*address));
}

void RendezvousClient::on_rejection(const ControlLink& link, const wire::Rejection& rejection) {
  const wire::Rejection::Code code = rejection.code();
  if (code == wire::Rejection::NOT_IN_RUN && request_.failure().empty()) {
    const std::string reason = "the peer at " + link.remote_name() + " replied: " + rejection.reason();
    if (!rejection.has_progress()) return retry(reason, Presence::vacant);
    rejoining_ = false;  // the run has not ended
    // The lower rank wins a tie.
    const bool ahead = rejection.progress() > 0 && std::pair(rejection.progress(), request_.rank()) >
                                                       std::pair(request_.progress(), rejection.rank());
    return retry(reason, ahead ? Presence::ahead : Presence::waiting);
  }
  const bool whole_run_failed = code == wire::Rejection::INCOMPLETE || code == wire::Rejection::UNREACHABLE ||
                                code == wire::Rejection::MISMATCH || code == wire::Rejection::FAILED ||
                                code == wire::Rejection::FINISHED;
  std::string prefix;
  if (!whole_run_failed) prefix = "the peer at " + link.remote_name() + " rejected this peer: ";
  report_failure({to_errc(code), prefix + rejection.reason()});
}

void RendezvousClient::on_waiting(const wire::Waiting& waiting) {
  if (!accepted_) log_.debug("control: joined at {}; {}", link_->remote_name(), waiting.status());
  ++generation_;  // disarms the reply timeout
  accepted_ = true;
  consecutive_failures_ = 0;
  abandoned_ = 0;
  status_ = waiting.status();
  joined_ = waiting.joined();
  record(Presence::ahead);
  rejoining_ = waiting.started();
  if (!rejoining_) return;
  // The leader repeats Waiting every heartbeat interval. If it stops, another member takes over.
  set_fallbacks(waiting.fallback_addresses());
  expect_reply(options_.heartbeat_timeout);
}

void RendezvousClient::on_roster_source(const wire::RosterSource& source) {
  auto address = parse_host_port(source.address());
  if (!address || coordinator_link_) return on_malformed(*link_, "invalid source of the roster");
  accepted_ = true;
  status_ = "all peers have joined, but the roster has not arrived";
  run_ = source.run();
  coordinator_ =
      HostPort{unmap_v4(link_->remote().address()).to_string(), link_->remote().port(), contacted_slot_};
  // Later frames from the coordinator are meant for a member of the run.
  coordinator_link_ = std::exchange(link_, nullptr);
  coordinator_link_->pause();
  links_.set_handler(coordinator_link_, nullptr);
  contact(std::move(*address));
}

void RendezvousClient::on_roster(const wire::Frame& frame) {
  const wire::Roster& roster = frame.roster();
  if (const auto valid = validate_roster(roster, request_); !valid) return report_failure(valid.error());
  LinkPtr link = std::exchange(coordinator_link_, nullptr);
  if (!link) link = std::exchange(link_, nullptr);
  std::shared_ptr<const std::string> encoded;  // at the start of a run, other peers may fetch the roster here
  if (!roster.started()) encoded = std::make_shared<const std::string>(encode(frame));
  done_(RendezvousResult{roster, request_.rank(), {{roster.coordinator(), link}}, encoded});
}

void RendezvousClient::on_malformed(ControlLink& link, const std::string& reason) {
  report_failure(
      {Errc::corrupt, fmt::format("the process at {} is not a compatible Gossamer peer: {}; check the "
                                  "rendezvous address",
                                  link.remote_name(), reason)});
}

void RendezvousClient::on_closed(ControlLink& link, ControlLink::CloseReason reason) {
  if (reason == ControlLink::CloseReason::key_mismatch)
    return report_failure(
        {Errc::version,
         fmt::format("key mismatch: this peer uses {}, and the process at {} has a different key or "
                     "none; copy the file to every host, or set GOSSAMER_KEY_FILE to a shared file",
                     options_.key.file, link.remote_name())});
  retry("the connection to " + link.remote_name() + " closed " +
        (accepted_ ? "during the rendezvous" : "without a reply"));
}

std::string RendezvousClient::waiting_for() const {
  if (accepted_ && rejoining_) return "admission; " + status_;
  if (accepted_) return "the other peers; " + status_;
  std::string text = "a response from " + options_.rendezvous;
  if (!last_failure_.empty()) text += " (" + last_failure_ + ")";
  return text;
}

void RendezvousClient::on_timeout() {
  const double timeout_s = seconds(options_.join_timeout);
  if (request_.rejoin())
    return report_failure({Errc::timed_out, "timeouts.rejoin expired while waiting for " + waiting_for()});
  if (accepted_)
    return report_failure(
        {Errc::timed_out, fmt::format("{} timed out after {:.1f} s (timeouts.join): {}",
                                      rejoining_ ? "rejoin" : "rendezvous", timeout_s, status_)});
  report_failure(
      {Errc::timed_out,
       fmt::format("found no run at {} within {:.1f} s ({}); check that the first peer is running at "
                   "this address{}",
                   options_.rendezvous, timeout_s, last_failure_.empty() ? "no response" : last_failure_,
                   options_.elastic ? kRejoinHint : "")});
}

// Returns true if the error shows that an unrelated program holds the port that this peer tried to bind.
bool RendezvousClient::is_port_conflict(Errc code) const {
  if (!target_.port_in_use || accepted_ || rejoining_) return false;
  switch (code) {
    case Errc::address_in_use:
    case Errc::timed_out: return true;
    case Errc::version:
    case Errc::unsupported:
    case Errc::corrupt: return !options_.first_on_host;
    default: return false;
  }
}

void RendezvousClient::report_failure(Error error) {
  // A rejoining peer is compatible with its own run, so another program has taken over a dead member's port.
  if (request_.rejoin() && !accepted_ && suggests_another_job(error.code))
    return retry(error.message, Presence::vacant);
  if (target_.slot_in_use && !has_found_run() &&
      (suggests_another_job(error.code) || error.code == Errc::invalid_argument))
    error = {Errc::address_in_use, fmt::format("port {} of this host is in use by a job that this peer "
                                               "cannot join; stop that job or choose another port ({})",
                                               target_.address.port, error.message)};
  if (is_port_conflict(error.code)) {
    log_.debug("control: {}", error.message);
    error = {Errc::address_in_use,
             fmt::format("port {} of this host is in use by another program ({}); stop that "
                         "program or choose another rendezvous port",
                         target_.address.port, options_.rendezvous)};
  }
  done_(Failure(std::move(error)));
}

}  // namespace gossamer::control
