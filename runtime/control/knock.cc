#include "runtime/control/knock.h"

#include <fmt/format.h>

#include <boost/asio/read.hpp>
#include <cstring>
#include <utility>

#include "runtime/control/rendezvous_state.h"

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

Knock::Bytes Knock::pack() const {
  Bytes bytes{static_cast<unsigned char>(kind)};
  std::memcpy(&bytes[1], &slot, sizeof slot);
  std::memcpy(&bytes[3], &number, sizeof number);
  return bytes;
}

std::optional<Knock> Knock::parse(std::span<const unsigned char> bytes) {
  if (bytes.size() < sizeof(Bytes)) return std::nullopt;
  Knock knock{static_cast<Kind>(bytes[0])};
  if (knock.kind != Kind::challenge && knock.kind != Kind::call_back) return std::nullopt;
  std::memcpy(&knock.slot, &bytes[1], sizeof knock.slot);
  std::memcpy(&knock.number, &bytes[3], sizeof knock.number);
  return knock;
}

std::uint64_t Identity::proof(std::uint64_t challenge) const {
  const auto digest = hmac(key, fmt::format("gossamer knock {} {}", instance, challenge));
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
  const Knock knock{Knock::Kind::challenge, slot, random_id()};
  send_at_once(*socket, boost::asio::buffer(knock.pack()));  // if this fails, so does the read
  const auto answer = std::make_shared<std::uint64_t>();
  const auto timer = std::make_shared<Timer>(socket->get_executor(), kAnswerTimeout);
  arm(*timer, timer, socket);
  const auto check = [=, done = std::move(done)](error_code error, std::size_t) {
    error = disarm(*timer, error);
    const bool is_right = expected ? *answer == expected->proof(knock.number) : *answer != kVacantSlot;
    if (!error && !is_right) error = boost::asio::error::connection_refused;
    done(error, socket);
  };
  boost::asio::async_read(*socket, boost::asio::buffer(answer.get(), sizeof *answer), check);
}

Connector::Connector(boost::asio::io_context& io, Request request, ConnectCallback done)
    : request_(std::move(request)), done_(std::move(done)), timer_(io) {}

std::shared_ptr<Connector> Connector::start(boost::asio::io_context& io, Request request,
                                            ConnectCallback done) {
  const std::shared_ptr<Connector> connector(new Connector(io, std::move(request), std::move(done)));
  connector->connect();
  return connector;
}

void Connector::cancel() {
  if (!std::exchange(done_, nullptr)) return;
  error_code ignored;
  socket_->close(ignored);
}

void Connector::connect() {
  const auto self = shared_from_this();
  socket_ = std::make_shared<Tcp::socket>(timer_.get_executor());
  error_code invalid;
  const Tcp::endpoint endpoint(boost::asio::ip::make_address(request_.address, invalid),
                               static_cast<std::uint16_t>(request_.port));
  if (invalid) return boost::asio::post(timer_.get_executor(), [self, invalid] { self->on_result(invalid); });
  timer_.expires_at(started_ + request_.timeout);
  arm(timer_, self, socket_);
  socket_->async_connect(endpoint, [this, self](error_code error) {
    error = disarm(timer_, error);
    if (error || !done_ || !request_.expected) return on_result(error);
    challenge(socket_, static_cast<std::uint16_t>(request_.slot), request_.expected,
              [self](error_code outcome, const SocketPtr&) { self->on_result(outcome); });
  });
}

void Connector::on_result(error_code error) {
  if (!done_) return;
  const bool has_time =
      steady_now() + kConnectorRetryDelay < started_ + std::min(request_.retry_for, request_.timeout);
  if (!error || error == boost::asio::error::connection_refused || !has_time)
    return std::exchange(done_, nullptr)(error, socket_);
  timer_.expires_after(kConnectorRetryDelay);
  timer_.async_wait([self = shared_from_this()](error_code) {
    if (self->done_) self->connect();
  });
}

}  // namespace gossamer::control
