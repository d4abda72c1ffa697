#include "runtime/control/net/connection_preamble.h"

#include <fcntl.h>
#include <fmt/format.h>

#include <boost/asio/read.hpp>
#include <cstring>
#include <utility>

#include "runtime/control/net/protocol.h"

namespace gossamer::control {

using boost::system::error_code;

namespace {

constexpr Duration kAnswerTimeout = std::chrono::seconds(10);
constexpr Duration kConnectorRetryDelay = std::chrono::milliseconds(50);

// Aborts the socket's pending operation when the timer expires, unless disarm() is called first.
void arm(Timer& timer, std::shared_ptr<void> owner_of_timer, const SocketPtr& socket) {
  timer.async_wait([&timer, owner = std::move(owner_of_timer), socket](error_code error) {
    if (!error && timer.expiry() <= steady_now()) socket->cancel(error);
  });
}

// Returns the outcome of the operation that the timer has guarded.
error_code disarm(Timer& timer, error_code error) {
  timer.expires_at(Instant::max());
  if (error == boost::asio::error::operation_aborted) return boost::asio::error::timed_out;
  return error;
}

}  // namespace

ConnectionPreamble::Bytes ConnectionPreamble::pack() const {
  Bytes bytes{static_cast<unsigned char>(kind)};
  std::memcpy(&bytes[1], &slot, sizeof slot);
  std::memcpy(&bytes[3], &number, sizeof number);
  return bytes;
}

std::optional<ConnectionPreamble> ConnectionPreamble::parse(std::span<const unsigned char> bytes) {
  if (bytes.size() < sizeof(Bytes)) return std::nullopt;
  ConnectionPreamble preamble{static_cast<Kind>(bytes[0])};
  if (preamble.kind != Kind::challenge && preamble.kind != Kind::call_back) return std::nullopt;
  std::memcpy(&preamble.slot, &bytes[1], sizeof preamble.slot);
  std::memcpy(&preamble.number, &bytes[3], sizeof preamble.number);
  return preamble;
}

std::uint64_t Identity::proof(std::uint64_t challenge) const {
  const auto digest = hmac(key, fmt::format("gossamer preamble {} {}", instance, challenge));
  std::uint64_t value = 0;
  std::memcpy(&value, digest.data(), sizeof value);
  return value | 1;
}

bool send_at_once(Tcp::socket& socket, boost::asio::const_buffer bytes) {
  const ssize_t sent =
      ::send(socket.native_handle(), bytes.data(), bytes.size(), MSG_DONTWAIT | MSG_NOSIGNAL);
  return std::cmp_equal(sent, bytes.size());
}

void challenge(SocketPtr socket, std::uint16_t slot, const std::optional<Identity>& expected,
               ConnectCallback done) {
  const ConnectionPreamble preamble{ConnectionPreamble::Kind::challenge, slot, random_id()};
  send_at_once(*socket, boost::asio::buffer(preamble.pack()));  // if this fails, so does the read
  const auto answer = std::make_shared<std::uint64_t>();
  const auto timer = std::make_shared<Timer>(socket->get_executor(), kAnswerTimeout);
  arm(*timer, timer, socket);
  const auto check = [=, done = std::move(done)](error_code error, std::size_t) {
    error = disarm(*timer, error);
    bool is_right = *answer != kVacantSlot;
    if (expected) is_right = *answer == expected->proof(preamble.number);
    if (!error && !is_right) error = boost::asio::error::connection_refused;
    done(error, socket);
  };
  boost::asio::async_read(*socket, boost::asio::buffer(answer.get(), sizeof *answer), check);
}

Connector::Connector(boost::asio::io_context& io, Request request, ConnectCallback done)
    : request_(std::move(request)),
      done_(std::move(done)),
      resolver_(io),
      timer_(io),
      socket_(std::make_shared<Tcp::socket>(io)) {}

std::shared_ptr<Connector> Connector::start(boost::asio::io_context& io, Request request,
                                            ConnectCallback done) {
  const std::shared_ptr<Connector> connector(new Connector(io, std::move(request), std::move(done)));
  connector->resolve();
  return connector;
}

void Connector::cancel() {
  if (!std::exchange(done_, nullptr)) return;
  error_code ignored;
  socket_->close(ignored);
  resolver_.cancel();
}

void Connector::resolve() {
  const auto self = shared_from_this();
  error_code is_name;
  const IpAddress literal = boost::asio::ip::make_address(request_.address, is_name);
  if (!is_name) {
    endpoints_.emplace_back(literal, static_cast<std::uint16_t>(request_.port));
    return connect();
  }
  if (request_.address.empty())  // the resolver would return this host
    return boost::asio::post(timer_.get_executor(), [self, is_name] { self->on_result(is_name); });
  resolver_.async_resolve(request_.address, std::to_string(request_.port), Tcp::resolver::numeric_service,
                          [this, self](error_code error, const Tcp::resolver::results_type& found) {
                            if (error || !done_) return on_result(error);
                            endpoints_.assign(found.begin(), found.end());
                            started_ = steady_now();
                            connect();
                          });
}

void Connector::connect() {
  const auto self = shared_from_this();
  Tcp::endpoint endpoint = endpoints_.front();
  if (request_.translate) endpoint = request_.translate(endpoint);
  socket_ = std::make_shared<Tcp::socket>(timer_.get_executor());
  error_code failed;
  socket_->open(endpoint.protocol(), failed);
  if (!failed) ::fcntl(socket_->native_handle(), F_SETFD, FD_CLOEXEC);
  if (!failed && !request_.source.empty()) {
    const IpAddress source = boost::asio::ip::make_address(request_.source, failed);
    if (!failed) socket_->bind({source, 0}, failed);
  }
  if (failed) return boost::asio::post(timer_.get_executor(), [self, failed] { self->on_result(failed); });
  timer_.expires_at(started_ + request_.timeout);
  arm(timer_, self, socket_);
  socket_->async_connect(endpoint, [this, self, endpoint](error_code error) {
    error = disarm(timer_, error);
    // TCP can connect a socket to itself if nothing listens on a local port.
    if (error_code ignored; !error && socket_->local_endpoint(ignored) == endpoint)
      error = boost::asio::error::connection_refused;
    if (error || !done_ || (request_.slot == 0 && !request_.expected)) return on_result(error);
    challenge(socket_, static_cast<std::uint16_t>(request_.slot), request_.expected,
              [self](error_code outcome, const SocketPtr&) { self->on_result(outcome); });
  });
}

void Connector::on_result(error_code error) {
  if (!done_) return;
  if (error && endpoints_.size() > 1) {
    endpoints_.erase(endpoints_.begin());
    started_ = steady_now();
    return connect();
  }
  const bool has_time =
      steady_now() + kConnectorRetryDelay < started_ + std::min(request_.retry_for, request_.timeout);
  const bool is_final = (error == boost::asio::error::connection_refused) != request_.retries_refusal;
  if (!error || is_final || !has_time || endpoints_.empty())
    return std::exchange(done_, nullptr)(error, socket_);
  timer_.expires_after(kConnectorRetryDelay);
  timer_.async_wait([self = shared_from_this()](error_code) {
    if (self->done_) self->connect();
  });
}

}  // namespace gossamer::control
