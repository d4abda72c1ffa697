#include "runtime/control/net/listener.h"

#include <fmt/format.h>

#include <boost/asio/ip/v6_only.hpp>

#include "transports/tcp/unauthenticated.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

constexpr auto kFirstFrameTimeout = std::chrono::seconds(10);
// Pending connections allowed in addition to one per peer.
constexpr std::size_t kMaxPending = 256;

}  // namespace

Listener::Listener(boost::asio::io_context& io, std::size_t peers, PortMultiplexer& multiplexer,
                   LinkPool& links, RateLimitedWarnings& warnings, Observer& observer)
    : peers_(peers),
      multiplexer_(multiplexer),
      links_(links),
      warnings_(warnings),
      observer_(observer),
      acceptor_(io),
      retry_timer_(io) {}

Result<> Listener::bind(const Tcp::endpoint& endpoint, bool dual_stack, std::uint16_t slot) {
  error_code error;
  acceptor_.open(endpoint.protocol(), error);
  if (!error) acceptor_.set_option(Tcp::acceptor::reuse_address(true), error);
  if (!error && dual_stack) acceptor_.set_option(boost::asio::ip::v6_only(false), error);
  if (const int yes = 1; !error && slot != 0)
    ::setsockopt(acceptor_.native_handle(), SOL_SOCKET, SO_REUSEPORT, &yes, sizeof yes);
  if (!error) acceptor_.bind(endpoint, error);
  if (!error) acceptor_.listen(Tcp::acceptor::max_listen_connections, error);
  if (!error) endpoint_ = acceptor_.local_endpoint(error);
  if (!error && slot == 0) return {};
  if (!error) {
    const Result<> taken = multiplexer_.take_slot(endpoint_, slot);
    if (taken)
      set_close_on_fork(acceptor_.native_handle(), true);
    else
      close();
    return taken;
  }

  close();
  const std::string address = format_host_port(endpoint.address().to_string(), endpoint.port());
  if (error == boost::asio::error::address_in_use)
    return fail(
        Errc::address_in_use,
        fmt::format("port {} is in use on this machine ({}); stop the process that uses it, or choose "
                    "another port (0 selects a free port)",
                    endpoint.port(), address));
  std::string message = "cannot listen on " + address + ": " + error.message();
  if (error == boost::asio::error::access_denied)
    message += "; choose a port above 1023, or 0 for a free port";
  return fail(Errc::io, message);
}

void Listener::accept() {
  acceptor_.async_accept([this](error_code error, Tcp::socket socket) {
    if (!acceptor_.is_open()) return;
    if (error) {
      warnings_.add("cannot accept a connection: " + error.message());
      // The process is probably out of file descriptors, so try to free one.
      if (drop_one_beyond(0)) return accept();
      retry_timer_.expires_after(std::chrono::milliseconds(100));
      return retry_timer_.async_wait([this](error_code cancelled) {
        if (!cancelled) accept();
      });
    }
    add(std::move(socket));
    accept();
  });
}

void Listener::add(Tcp::socket socket) {
  const std::size_t limit = kMaxPending + 64 + 5 * peers_;
  if (links_.size() >= limit)
    return warnings_.add(
        fmt::format("rejected a connection: reached the limit of {} open connections", limit));
  recent_.push_back({links_.add(std::move(socket), ControlLink::Direction::inbound, this), steady_now()});
  drop_one_beyond(kMaxPending + peers_);
}

bool Listener::is_pending(const LinkPtr& link) const {
  return link && links_.handler(link) == this && !link->paused();
}

// If more than `limit` connections are pending, closes one of them and returns true.
bool Listener::drop_one_beyond(std::size_t limit) {
  if (recent_.size() <= limit) return false;
  std::erase_if(recent_, [this](const Accepted& accepted) { return !is_pending(accepted.link.lock()); });
  if (recent_.size() <= limit) return false;

  std::vector<IpAddress> remotes;
  for (const Accepted& accepted : recent_) remotes.push_back(accepted.link.lock()->remote().address());
  const LinkPtr link = recent_[tcp::connection_to_drop(remotes)].link.lock();
  if (!link->finishing())
    warnings_.add("dropped the idle connection from " + link->remote_name() + " to make room for new ones");
  links_.abort(link);
  return true;
}

void Listener::tick() {
  const Instant now = steady_now();
  for (const Accepted& accepted : recent_) {
    const LinkPtr link = accepted.link.lock();
    if (!is_pending(link) || link->finishing() || now - accepted.time < kFirstFrameTimeout) continue;
    warnings_.add(fmt::format("closed the connection from {}: no message received within {} s",
                              link->remote_name(), kFirstFrameTimeout.count()));
    // The client may be an overloaded peer, which retries after a close but treats a Rejection as fatal.
    links_.abort(link);
  }
}

void Listener::stop() {
  // Frees the port even if a forked child has inherited the socket.
  if (acceptor_.is_open()) ::shutdown(acceptor_.native_handle(), SHUT_RDWR);
  close();
  multiplexer_.stop();
  retry_timer_.cancel();
}

void Listener::close() {
  if (acceptor_.is_open() && slot() != 0) set_close_on_fork(acceptor_.native_handle(), false);
  error_code ignored;
  acceptor_.close(ignored);
}

void Listener::defer(ControlLink& link, const wire::Frame& frame) {
  link.pause();
  deferred_.emplace_back(link.shared_from_this(), frame);
}

void Listener::replay_deferred() {
  for (const auto& [link, frame] : std::exchange(deferred_, {})) {
    if (links_.handler(link) != this) continue;
    link->resume();
    observer_.on_first_frame(*link, frame);
  }
}

void Listener::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  observer_.on_first_frame(link, frame);
}

void Listener::on_malformed(ControlLink& link, const std::string& reason) {
  links_.reject(link, link.missing_key() ? wire::Rejection::KEY : wire::Rejection::MALFORMED, reason);
}

void Listener::on_closed(ControlLink& link, ControlLink::CloseReason reason) {
  std::erase_if(deferred_, [&](const auto& entry) { return entry.first.get() == &link; });
  if (reason != ControlLink::CloseReason::key_mismatch) return;
  warnings_.add("rejected " + link.remote_name() + ": wrong or missing key");
  observer_.on_key_mismatch(link);
}

}  // namespace gossamer::control
