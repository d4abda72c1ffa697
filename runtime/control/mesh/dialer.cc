#include "runtime/control/mesh/dialer.h"

#include <algorithm>

#include "runtime/control/net/protocol.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

// Longer than TCP takes to repeat a lost SYN, so that a working address causes no second connection.
constexpr Duration kHeadStart = std::chrono::milliseconds(1500);
// A call may be sent on a connection that has silently broken, or before the receiver knows the caller.
constexpr Duration kCallInterval = std::chrono::milliseconds(500);
constexpr Duration kCallBackTimeout = std::chrono::seconds(10);
constexpr Duration kAvoidNetworkFor = std::chrono::minutes(1);
constexpr std::size_t kRememberedCalls = 1024;

}  // namespace

Connector::Request Dialer::route_to(PeerId rank, Duration timeout) const {
  const wire::Member& member = members_[rank];
  Connector::Request route{.address = member.address(),
                           .port = member.control_port(),
                           .slot = member.place().slot(),
                           .timeout = timeout,
                           .retry_for = 2 * kHeadStart};
  if (members_.shares_machine(rank)) {  // a gateway may not lead back to this machine
    route.address = member.place().address();
    route.port = member.place().port();
  }
  if (route.slot != 0) route.expected = identity(rank);
  return route;
}

void Dialer::dial(PeerId rank, Duration timeout, ConnectCallback done) {
  if (rank >= members_.size() || members_.is_separated(rank))
    return boost::asio::post(io_, [done] { done(boost::asio::error::host_unreachable, nullptr); });
  if (members_.shares_machine(rank) || members_.local().outbound_only()) {
    Connector::start(io_, route_to(rank, timeout), std::move(done));
    return;
  }
  const std::uint64_t number = random_id();
  attempts_.emplace(
      number, Attempt{rank, members_[rank].instance(), steady_now() + timeout, std::move(done), Timer(io_)});
  if (!members_.can_dial(rank)) return call_after(number, {});
  attempts_.at(number).direct = Connector::start(io_, route_to(rank, timeout),
                                                 std::bind_front(&Dialer::on_direct_result, this, number));
  call_after(number, kHeadStart);
}

void Dialer::dial(const SharedPort::Request& request, ConnectCallback done) {
  const PeerId rank = request.rank;
  if (rank >= members_.size() || request.host.empty() || request.host == members_[rank].address())
    return dial(rank, request.timeout, std::move(done));
  Connector::Request route = route_to(rank, request.timeout);
  route.address = request.host;
  route.port = members_[rank].place().port();
  if (request.requires_host) {
    Connector::start(io_, std::move(route), std::move(done));
    return;
  }
  if (avoided_until_.contains(rank) && steady_now() < avoided_until_.at(rank))
    return dial(rank, request.timeout, std::move(done));

  route.expected = identity(rank);  // at this site, a private address may belong to another machine
  route.timeout = kHandshakeTimeout;
  route.retry_for = {};
  Connector::start(io_, std::move(route), [this, rank, request, done](error_code error, SocketPtr socket) {
    if (!error) return done(error, std::move(socket));
    if (avoided_until_.insert_or_assign(rank, steady_now() + kAvoidNetworkFor).second)
      log_.warn(
          "control: peer {} does not answer at {} ({}), so models use the network of the rendezvous; "
          "transport.interface selects a network",
          rank, request.host, error.message());
    dial(rank, request.timeout, done);
  });
}

// A member that is still connected may have left its address to the machine that refuses.
void Dialer::on_direct_result(std::uint64_t number, error_code error, SocketPtr socket) {
  Attempt& attempt = attempts_.at(number);
  if (error != boost::asio::error::connection_refused || !has_inbound_(attempt.rank))
    return finish(number, error, std::move(socket));
  attempt.refused = true;
  attempt.deadline = std::min(attempt.deadline, steady_now() + 2 * kHeadStart);
  call_after(number, {});
}

void Dialer::call_after(std::uint64_t number, Duration delay) {
  Timer& timer = attempts_.at(number).timer;
  timer.expires_after(delay);
  timer.async_wait([this, number](error_code cancelled) {
    if (cancelled) return;
    const auto found = attempts_.find(number);
    if (found == attempts_.end()) return;
    const Attempt& attempt = found->second;
    const bool has_expired =
        steady_now() >= attempt.deadline || members_.phase() == MemberTable::Phase::stopped;
    if (attempt.refused && (has_expired || !has_inbound_(attempt.rank)))
      return finish(number, boost::asio::error::connection_refused, nullptr);
    if (has_expired) return finish(number, boost::asio::error::timed_out, nullptr);
    wire::Call call;
    call.set_from(members_.self());
    call.set_from_instance(members_.local().instance());
    call.set_to(attempt.rank);
    call.set_to_instance(attempt.instance);
    call.set_number(number);
    call_after(number, kCallInterval);
    send_call_(call);
  });
}

void Dialer::finish(std::uint64_t number, error_code error, SocketPtr socket) {
  const auto entry = attempts_.extract(number);
  if (!entry) return;
  if (entry.mapped().direct) entry.mapped().direct->cancel();
  entry.mapped().done(error, std::move(socket));
}

void Dialer::on_call(const wire::Call& call) {
  const PeerId caller = call.from();
  if (caller >= members_.size() || !members_.alive(caller) ||
      members_[caller].instance() != call.from_instance() ||
      call.to_instance() != members_.local().instance() || std::ranges::count(answered_, call.number()) > 0)
    return;
  answered_.push_back(call.number());
  if (answered_.size() > kRememberedCalls) answered_.pop_front();

  Connector::Request route = route_to(caller, kCallBackTimeout);
  const ConnectionPreamble preamble{ConnectionPreamble::Kind::call_back,
                                    static_cast<std::uint16_t>(route.slot), call.number()};
  route.slot = 0;  // this preamble replaces the challenge
  route.expected.reset();
  Connector::start(io_, std::move(route), [this, preamble](error_code error, const SocketPtr& socket) {
    if (!error && members_.in_run() && send_at_once(*socket, boost::asio::buffer(preamble.pack())))
      return listener_.add(std::move(*socket));
    std::erase(answered_, preamble.number);  // the caller may still be repeating it
  });
}

// The number of the call has crossed the network unencrypted, so it proves nothing.
void Dialer::on_called_back(std::uint64_t call, Tcp::socket socket) {
  const auto found = attempts_.find(call);
  if (found == attempts_.end()) return;
  const PeerId rank = found->second.rank;
  challenge(std::make_shared<Tcp::socket>(std::move(socket)),
            static_cast<std::uint16_t>(members_[rank].place().slot()), identity(rank),
            [this, call, rank](error_code error, SocketPtr verified) {
              if (error) return;
              learn_address(rank, *verified);
              finish(call, error, std::move(verified));
            });
}

// A source address may be that of a gateway, so it counts only if the member also answers there.
void Dialer::learn_address(PeerId rank, const Tcp::socket& from_member) {
  error_code disconnected;
  const std::string source = unmap_v4(from_member.remote_endpoint(disconnected).address()).to_string();
  if (disconnected || !members_.can_dial(rank) || source == members_[rank].address()) return;
  Connector::Request route = route_to(rank, kCallBackTimeout);
  route.address = source;
  route.expected = identity(rank);
  const std::uint64_t instance = members_[rank].instance();
  Connector::start(io_, std::move(route), [this, rank, instance, source](error_code error, const SocketPtr&) {
    if (error || members_[rank].instance() != instance || members_[rank].address() == source) return;
    log_.info("control: peer {} has moved from {} to {}", rank, members_[rank].address(), source);
    members_.set_address(rank, source);
  });
}

}  // namespace gossamer::control
