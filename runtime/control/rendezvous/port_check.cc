#include "runtime/control/rendezvous/port_check.h"

#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

// A starved process answers late, but a proxy may accept connections that lead nowhere.
constexpr int kPortCheckAttempts = 3;

std::string address_to_check(const ControlLink& link, const wire::Join& join) {
  return join.address().empty() ? unmap_v4(link.remote().address()).to_string() : join.address();
}

bool is_established(const Tcp::socket& socket) {
  error_code error;
  socket.remote_endpoint(error);
  return !error;
}

}  // namespace

bool PortCheck::is_needed(const ControlLink& link, const wire::Join& join, const wire::Join& own) {
  if (join.port_state() != wire::Join::UNCHECKED || !join.has_place() || join.loopback_only() ||
      join.place().machine() == own.place().machine())
    return false;
  if (!join.failure().empty() || check_compatibility(own, join, "")) return false;  // it will be rejected
  if (address_to_check(link, join) == join.former_address()) return false;
  // The hosts of a launcher's job are on one network, unless a gateway has translated the connection.
  return join.launch().empty() || join.source() != unmap_v4(link.remote().address()).to_string();
}

void PortCheck::start(ControlLink& link, const wire::Frame& request, bool started) {
  const LinkPtr client = link.shared_from_this();
  links_.set_handler(client, this);
  keep_waiting(client, started);
  check(client, request, 1);
}

void PortCheck::check(const LinkPtr& client, const wire::Frame& request, int attempt) {
  const wire::Join& join = request.join();
  const Connector::Request route{.address = address_to_check(*client, join),
                                 .port = join.control_port(),
                                 .slot = join.place().slot(),
                                 .expected = Identity{options_.key.secret, join.instance()},
                                 .retry_for = kHandshakeTimeout};
  Connector::start(
      io_, route,
      [this, client, route, attempt, frame = request](error_code error, const SocketPtr& socket) mutable {
        if (!is_waiting(client)) return;
        if (error == boost::asio::error::timed_out && is_established(*socket) && attempt < kPortCheckAttempts)
          return check(client, frame, attempt + 1);
        if (error) report_closed(frame.join(), route, error.message());
        frame.mutable_join()->set_port_state(error ? wire::Join::CLOSED : wire::Join::OPEN);
        done_(*client, frame);
      });
}

void PortCheck::report_closed(const wire::Join& join, const Connector::Request& route,
                              const std::string& cause) {
  const std::string text =
      fmt::format("control: {} accepts no connections at {} ({}), so it will open them all", describe(join),
                  format_host_port(route.address, route.port), cause);
  if (join.address().empty()) return log_.info("{}", text);
  log_.warn("{}; open that port, or correct the address that is configured for the peer", text);
}

// The client would give up on a peer that does not reply.
void PortCheck::keep_waiting(const LinkPtr& link, bool started) {
  const auto timer =
      std::make_shared<Timer>(io_, std::min<Duration>(options_.heartbeat_interval, std::chrono::seconds(1)));
  timer->async_wait([this, timer, link, started](error_code) {
    if (!is_waiting(link)) return;
    wire::Frame frame;
    frame.mutable_waiting()->set_status("checking whether this peer accepts connections");
    frame.mutable_waiting()->set_started(started);
    link->send(frame);
    keep_waiting(link, started);
  });
}

void PortCheck::on_malformed(ControlLink& link, const std::string& reason) {
  links_.reject(link, wire::Rejection::MALFORMED, reason);
}

}  // namespace gossamer::control
