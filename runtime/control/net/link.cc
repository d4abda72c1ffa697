#include "runtime/control/net/link.h"

#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <boost/asio/buffer.hpp>
#include <boost/asio/read.hpp>
#include <boost/asio/write.hpp>
#include <cctype>
#include <cstring>

#include "base/check.h"
#include "runtime/control/net/addresses.h"

namespace gossamer::control {
namespace {

namespace asio = boost::asio;
using boost::system::error_code;

void put_u32(std::string& to, std::uint32_t value) {
  for (int shift = 0; shift < 32; shift += 8) to.push_back(static_cast<char>((value >> shift) & 0xff));
}

std::uint32_t get_u32(const unsigned char* from) {
  return from[0] | (std::uint32_t{from[1]} << 8) | (std::uint32_t{from[2]} << 16) |
         (std::uint32_t{from[3]} << 24);
}

// Replaces unprintable bytes with dots, for logging.
std::string readable(const unsigned char* from, std::size_t size) {
  std::string text;
  for (std::size_t i = 0; i < size; ++i)
    text += std::isprint(from[i]) != 0 ? static_cast<char>(from[i]) : '.';
  return text;
}

}  // namespace

std::string encode(const wire::Frame& frame, std::size_t payload_size) {
  std::string bytes;
  const std::size_t body = frame.ByteSizeLong();
  bytes.reserve(kFrameHeaderSize + body);
  put_u32(bytes, kMagic);
  put_u32(bytes, static_cast<std::uint32_t>(body));
  put_u32(bytes, static_cast<std::uint32_t>(payload_size));
  GOSSAMER_CHECK(frame.AppendToString(&bytes), "a frame is smaller than 2 GB");
  return bytes;
}

ControlLink::ControlLink(asio::ip::tcp::socket socket, Handler& handler, std::size_t body_limit, Tls* tls,
                         Direction direction)
    : stream_(std::move(socket)),
      timeout_(stream_.get_executor()),
      handler_(&handler),
      tls_(tls),
      direction_(direction),
      body_limit_(body_limit) {
  error_code ignored;
  stream_.socket().set_option(asio::ip::tcp::no_delay(true), ignored);
  // Not every connection carries heartbeats. Keepalives expose half-open ones and preserve NAT mappings.
  constexpr int kKeepaliveSeconds = 3;
  stream_.socket().set_option(asio::socket_base::keep_alive(true), ignored);
  ::setsockopt(stream_.socket().native_handle(), IPPROTO_TCP, TCP_KEEPIDLE, &kKeepaliveSeconds, sizeof(int));
  error_code disconnected;
  remote_ = stream_.socket().remote_endpoint(disconnected);
  local_ = stream_.socket().local_endpoint(disconnected);
}

std::chrono::microseconds ControlLink::round_trip() {
  // Linux's tcp_info up to tcpi_min_rtt. The C library's definition ends earlier, and conflicts with Linux's.
  std::array<std::uint32_t, 38> info{};
  socklen_t size = sizeof(info);
  const bool known =
      ::getsockopt(stream_.socket().native_handle(), IPPROTO_TCP, TCP_INFO, info.data(), &size) == 0 &&
      info.back() != ~std::uint32_t{0};
  return std::chrono::microseconds(known ? info.back() : 0);
}

std::string ControlLink::remote_name() const {
  const std::string address = format_host_port(unmap_v4(remote_.address()).to_string(), remote_.port());
  return peer ? "peer " + std::to_string(*peer) + " (" + address + ")" : address;
}

void ControlLink::start(Router* router) {
  if (inbound() && (tls_ != nullptr || router != nullptr)) return detect_protocol(router);
  if (tls_ == nullptr) return start_io();
  encrypt(SocketStream::Encrypted::client);
}

// Allocates TLS state only after the first byte of a handshake, so that idle connections stay cheap. Other
// data may come from a peer without a key, which gets an unencrypted rejection.
void ControlLink::detect_protocol(Router* router, bool has_preamble) {
  stream_.socket().async_wait(
      asio::ip::tcp::socket::wait_read, [self = shared_from_this(), router, has_preamble](error_code error) {
        if (self->handler_ == nullptr) return;
        constexpr unsigned char kHandshake = 22;  // TLS record type
        unsigned char first = 0;
        if (!error) self->stream_.socket().non_blocking(true, error);
        if (!error)
          self->stream_.socket().receive(asio::buffer(&first, 1), asio::socket_base::message_peek, error);
        if (error == asio::error::would_block) return self->detect_protocol(router, has_preamble);
        if (error)
          return self->close(SocketStream::is_eof(error) ? CloseReason::end_of_stream : CloseReason::reset);
        Router::Outcome outcome = Router::Outcome::control;
        if (router) outcome = router->route(self->stream_.socket(), has_preamble);
        if (outcome == Router::Outcome::preamble) return self->detect_protocol(router, true);
        if (outcome == Router::Outcome::taken) return self->close(CloseReason::end_of_stream);
        if (self->tls_ == nullptr) return self->start_io();
        if (first == kHandshake) return self->encrypt(SocketStream::Encrypted::server);
        self->open_ = true;
        self->reject("this run requires a key, but the client has none; set GOSSAMER_KEY_FILE");
      });
}

void ControlLink::encrypt(SocketStream::Encrypted::handshake_type side) {
  stream_.encrypt(*tls_, side, [self = shared_from_this()](error_code error) {
    if (self->handler_ == nullptr) return;
    if (error)
      return self->close(SocketStream::key_mismatch(error) ? CloseReason::key_mismatch : CloseReason::reset);
    self->start_io();
    if (self->queue_.empty() && !self->finishing_) self->handler_->on_idle(*self);
  });
}

void ControlLink::start_io() {
  open_ = true;
  if (!queue_.empty())
    write();
  else if (finishing_)
    shut_down();
  read_header();
}

void ControlLink::resume() {
  if (!paused_) return;
  paused_ = false;
  if (waiting_) {
    waiting_ = false;
    read_header();
  }
}

void ControlLink::read_header() {
  if (handler_ == nullptr) return;
  if (ignoring_ || malformed_) return discard();
  if (paused_) {
    waiting_ = true;
    return;
  }
  asio::async_read(stream_, asio::buffer(header_),
                   [self = shared_from_this()](error_code error, std::size_t received) {
                     if (self->handler_ == nullptr) return;
                     if (SocketStream::is_eof(error) && received == 0) return self->end_of_stream();
                     if (error) return self->close(CloseReason::reset);
                     self->read_body();
                   });
}

void ControlLink::read_body() {
  if (ignoring_) return discard();
  const std::uint32_t magic = get_u32(header_.data());
  const std::size_t body = get_u32(header_.data() + 4);
  const std::size_t payload = get_u32(header_.data() + 8);
  if (magic != kMagic)
    return reject("received \"" + readable(header_.data(), header_.size()) +
                  "\", which is not a Gossamer frame header");
  if (body > body_limit_)
    return reject("a frame of " + std::to_string(body) + " bytes exceeds the limit of " +
                  std::to_string(body_limit_) + " bytes");
  if (payload > kChunkSize)
    return reject("a chunk of " + std::to_string(payload) + " bytes exceeds the limit of " +
                  std::to_string(kChunkSize) + " bytes");
  body_.resize(body);
  payload_.resize(payload);
  asio::async_read(stream_, asio::buffer(body_), [self = shared_from_this()](error_code error, std::size_t) {
    if (self->handler_ == nullptr) return;
    if (error) return self->close(CloseReason::reset);
    self->read_payload();
  });
}

void ControlLink::read_payload() {
  if (ignoring_) return discard();
  if (!frame_.ParseFromString(body_)) return reject("cannot parse the frame body");
  if (frame_.message_case() == wire::Frame::MESSAGE_NOT_SET)
    return reject("unknown message type; check that all peers run the same Gossamer version");
  if (!payload_.empty() && !frame_.has_chunk()) return reject("unexpected payload after the frame body");
  if (payload_.empty()) return deliver();
  asio::async_read(stream_, asio::buffer(payload_),
                   [self = shared_from_this()](error_code error, std::size_t) {
                     if (self->handler_ == nullptr) return;
                     if (error) return self->close(CloseReason::reset);
                     self->deliver();
                   });
}

void ControlLink::deliver() {
  if (!ignoring_) handler_->on_frame(*this, frame_, payload_);
  read_header();
}

// Discards input until EOF. Closing a socket with unread data resets the connection, which could prevent the
// remote side from reading the last frames.
void ControlLink::discard() {
  stream_.async_read_some(asio::buffer(scratch_), [self = shared_from_this()](error_code error, std::size_t) {
    if (self->handler_ == nullptr) return;
    if (SocketStream::is_eof(error)) return self->end_of_stream();
    if (error) return self->close(CloseReason::reset);
    self->discard();
  });
}

// The remote side has stopped sending, but may still read the queued frames.
void ControlLink::end_of_stream() {
  eof_ = true;
  if (!finishing_ || queue_.empty()) close(CloseReason::end_of_stream);
}

void ControlLink::reject(const std::string& reason) {
  malformed_ = true;
  handler_->on_malformed(*this, reason);
  read_header();  // discards the remaining input
}

void ControlLink::send(const wire::Frame& frame) {
  if (handler_ == nullptr || finishing_) return;
  queue_.push_back({encode(frame), nullptr, 0, 0});
  if (queue_.size() == 1 && open_) write();
}

void ControlLink::send(const wire::Frame& frame, std::shared_ptr<const std::string> buffer,
                       std::size_t offset, std::size_t size) {
  if (handler_ == nullptr || finishing_) return;
  GOSSAMER_CHECK(size <= kChunkSize && offset + size <= buffer->size(),
                 "a chunk must lie within its message");
  queue_.push_back({encode(frame, size), std::move(buffer), offset, size});
  if (queue_.size() == 1 && open_) write();
}

void ControlLink::send(std::shared_ptr<const std::string> encoded) {
  if (handler_ == nullptr || finishing_) return;
  const std::size_t size = encoded->size();
  queue_.push_back({{}, std::move(encoded), 0, size});
  if (queue_.size() == 1 && open_) write();
}

void ControlLink::write() {
  const Outgoing& next = queue_.front();
  const std::array<asio::const_buffer, 2> buffers{
      asio::buffer(next.head),
      next.buffer ? asio::buffer(next.buffer->data() + next.offset, next.size) : asio::const_buffer()};
  asio::async_write(stream_, buffers, [self = shared_from_this()](error_code error, std::size_t) {
    if (self->handler_ == nullptr) return;
    // Let the read side report the error, because it may first receive a frame that explains it.
    if (error) {
      self->queue_.clear();
      if (self->eof_) self->close(CloseReason::reset);
      return;
    }
    self->queue_.pop_front();
    if (!self->queue_.empty()) return self->write();
    if (self->eof_) return self->close(CloseReason::end_of_stream);
    if (self->finishing_) return self->shut_down();
    self->handler_->on_idle(*self);
  });
}

void ControlLink::finish(Duration timeout, Incoming incoming) {
  if (handler_ == nullptr || ignoring_) return;
  ignoring_ = incoming == Incoming::ignored;
  paused_ = false;
  if (!finishing_) {
    finishing_ = true;
    if (queue_.empty()) shut_down();
  }
  timeout_.expires_after(std::chrono::duration_cast<asio::steady_timer::duration>(timeout));
  timeout_.async_wait([self = shared_from_this()](error_code error) {
    if (!error && self->handler_ != nullptr) self->close(CloseReason::reset);
  });
  if (waiting_) {
    waiting_ = false;
    read_header();
  }
}

void ControlLink::shut_down() {
  if (shut_down_) return;
  shut_down_ = true;
  error_code ignored;
  stream_.socket().shutdown(asio::ip::tcp::socket::shutdown_send, ignored);
}

void ControlLink::close(CloseReason reason) {
  Handler* handler = handler_;
  if (handler == nullptr) return;
  const auto self = shared_from_this();
  abort();
  handler->on_closed(*this, reason);
}

void ControlLink::abort() {
  handler_ = nullptr;
  timeout_.cancel();
  stream_.close();  // queue_ is kept, because a pending write may still read from it
}

}  // namespace gossamer::control
