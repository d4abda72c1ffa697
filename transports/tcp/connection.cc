#include "transports/tcp/connection.h"

#include <netinet/tcp.h>

#include <boost/asio/write.hpp>

namespace gossamer::tcp {

namespace asio = boost::asio;
using boost::system::error_code;

Connection::Connection(SocketStream::Socket socket, Tls* tls, std::uint64_t nonce, Duration timeout,
                       IoState& state, Callbacks callbacks)
    : executor_(socket.get_executor()),
      stream_(std::move(socket)),
      timer_(executor_),
      tick_interval_(timeout / kTicksPerTimeout),
      tls_(tls),
      state_(state),
      callbacks_(std::move(callbacks)),
      parser_(nonce, state),
      header_{.from = nonce} {}

// Closes the connection on an error. Returns true if it is closed for any reason.
bool Connection::failed(const error_code& error) {
  if (error) close(SocketStream::is_eof(error) ? "closed by the peer" : error.message());
  return closed_;
}

void Connection::connect(const Remote& remote, std::uint64_t number, std::uint64_t lane) {
  schedule_tick();
  header_.to = remote.nonce;
  header_.sequence = number;
  send({.region = lane});  // the hello
  if (remote.request) return dial(remote);
  stream_.socket().async_connect(
      remote.endpoint, [self = shared_from_this()](error_code error) { self->on_connected(error); });
}

void Connection::dial(const Remote& remote) {
  if (closed_) return;
  dialling_ = std::make_shared<Dialling>();
  dialling_->connection = weak_from_this();
  const auto done = [dialling = dialling_,
                     expected = remote.endpoint.address()](Result<FileDescriptor> socket) {
    const std::lock_guard lock(dialling->mutex);
    if (const auto self = dialling->connection.lock())
      asio::post(self->executor(), [self, expected, result = std::move(socket)]() mutable {
        self->on_dialled(std::move(result), expected);
      });
  };
  remote.dialer->dial(*remote.request, done);
}

void Connection::on_dialled(Result<FileDescriptor> socket, const asio::ip::address& expected) {
  if (closed_) return;
  if (!socket) return close(socket.error().message);
  error_code error;
  stream_.socket().assign(asio::ip::tcp::v6(), socket->number(), error);  // the family is irrelevant now
  if (failed(error)) return;
  socket->release();
  asio::ip::address reached = stream_.socket().remote_endpoint(error).address();
  if (reached.is_v6() && reached.to_v6().is_v4_mapped())
    reached = asio::ip::make_address_v4(asio::ip::v4_mapped, reached.to_v6());
  if (!error && reached != expected) state_.report_rerouted(header_.sequence, reached.to_string());
  on_connected(error);
}

void Connection::on_connected(error_code error) {
  // The send buffer of a new socket is empty, so this does not block.
  if (!error) stream_.socket().write_some(asio::buffer(&preamble_, 1), error);
  if (!failed(error)) handshake(SocketStream::Encrypted::client);
}

void Connection::accept() {
  schedule_tick();
  stream_.socket().async_read_some(asio::buffer(&preamble_, 1),
                                   [this, self = shared_from_this()](error_code error, std::size_t) {
                                     if (failed(error)) return;
                                     if (preamble_ != SharedPort::kPreamble)
                                       return close("not a Gossamer data connection");
                                     handshake(SocketStream::Encrypted::server);
                                   });
}

void Connection::handshake(SocketStream::Encrypted::handshake_type side) {
  error_code ignored;
  stream_.socket().set_option(asio::ip::tcp::no_delay(true), ignored);
  auto done = [this, self = shared_from_this()](error_code error) {
    if (SocketStream::key_mismatch(error))
      return close("TLS handshake failed (" + error.message() + "); check that all hosts have the same key");
    if (failed(error)) return;
    established_ = true;
    read();
    write();
  };
  if (tls_ == nullptr) return done({});
  stream_.encrypt(*tls_, side, std::move(done));
}

void Connection::read() {
  if (closed_) return;
  const std::span<std::byte> buffer = parser_.buffer();
  stream_.async_read_some(asio::buffer(buffer.data(), buffer.size()),
                          [this, self = shared_from_this()](error_code error, std::size_t size) {
                            if (failed(error)) return;
                            silent_ticks_ = 0;
                            const bool was_identified = parser_.hello().has_value();
                            if (const auto parsed = parser_.advance(size); !parsed)
                              return close(parsed.error().message);
                            if (!was_identified && parser_.hello() && callbacks_.identified) {
                              header_.to = parser_.hello()->from;
                              admission_ = callbacks_.identified(*parser_.hello());
                              return;
                            }
                            read();
                          });
}

void Connection::send(OutgoingMessage message) {
  queue_.push_back(message);
  write();
}

// Sets header_ for the next frame of a message.
void Connection::prepare_header(const OutgoingMessage& message) {
  const bool is_last = message.body.size() <= kFrameBodyMax;
  if (message.id == 0) {
    header_.kind = wire::Kind::hello;
  } else {
    header_.kind = is_last ? wire::Kind::put : wire::Kind::fragment;
    header_.sequence = message.retransmission ? kRetransmission : 0;
  }
  header_.notification_size = is_last ? message.notification.size : 0;
  header_.region = message.region;
  header_.offset = message.offset;
  header_.size = std::min(message.body.size(), kFrameBodyMax);
}

void Connection::write() {
  if (writing_) return;
  while (closed_ && !queue_.empty()) complete_front(Errc::peer_gone);
  if (closed_ || !established_) return;
  if (queue_.empty()) {
    error_code ignored;
    if (finishing_) stream_.socket().shutdown(SocketStream::Socket::shutdown_send, ignored);
    return;
  }
  const OutgoingMessage& message = queue_.front();
  prepare_header(message);
  if (header_.size > largest_frame_) {
    largest_frame_ = header_.size;
    limit_unsent_bytes(largest_frame_);
  }
  const std::array<asio::const_buffer, 3> buffers{
      {{&header_, sizeof header_},
       {message.notification.data.data(), header_.notification_size},
       {message.body.data(), header_.size}}};
  // A new connection accepts a retransmission even if its path delivers nothing.
  const bool is_progress = header_.size > 0 && !message.retransmission;
  const auto until_complete = [this, is_progress](const error_code& error, std::size_t written) {
    if (is_progress && written > 0) state_.report_moved_data();
    return asio::transfer_all()(error, written);
  };
  writing_ = true;
  auto on_written = [this, self = shared_from_this()](error_code error, std::size_t) {
    writing_ = false;
    if (!failed(error)) {
      OutgoingMessage& front = queue_.front();
      front.offset += header_.size;
      front.body = front.body.subspan(header_.size);
      if (front.body.empty()) complete_front(Errc::ok);
    }
    write();
  };
  asio::async_write(stream_, buffers, until_complete, std::move(on_written));
}

// The kernel would accept megabytes at once, so puts would complete long before they are sent. The caller
// could then not give an earlier round priority over the next one on another connection. This does not limit
// the bytes in flight. Without the option, connections only share a slow link less well.
void Connection::limit_unsent_bytes(std::size_t frame_size) {
  const int bytes = static_cast<int>(std::max(frame_size / 4, kUnsentBytesMin));
  ::setsockopt(stream_.socket().native_handle(), IPPROTO_TCP, TCP_NOTSENT_LOWAT, &bytes, sizeof bytes);
}

void Connection::complete_front(Errc status) {
  if (queue_.front().id != 0) state_.report_sent({queue_.front().id, status}, queue_.front().wake);
  queue_.pop_front();
}

void Connection::finish() {
  finishing_ = true;
  write();
}

void Connection::close(const std::string& reason) {
  if (std::exchange(closed_, true)) return;
  const auto self = shared_from_this();  // the callback may drop the last other reference
  if (dialling_) {
    const std::lock_guard lock(dialling_->mutex);
    dialling_->connection.reset();
  }
  stream_.close();
  timer_.cancel();
  callbacks_.closed(reason);
  write();  // fails the queued messages, unless a pending write still reads one of them
}

void Connection::schedule_tick() {
  timer_.expires_after(tick_interval_);
  timer_.async_wait([this, self = shared_from_this()](error_code) {
    if (closed_) return;
    if (++silent_ticks_ > kTicksPerTimeout) return close("timed out");
    schedule_tick();
    if (header_.to != 0 && queue_.empty() && !finishing_) send({});
  });
}

}  // namespace gossamer::tcp
