// A framed TCP connection, encrypted if the run has a key (transports/tcp/stream.h).
//
//   frame := magic "GSC1" | u32 body size | u32 payload size | body (wire::Frame) | payload
//
// Integers are little-endian. Only a Chunk has a payload. A wrong magic number, an oversized frame, an
// unparsable body or an unknown message triggers Handler::on_malformed(), and further input is discarded.
//
// Use a ControlLink only on the thread that runs its io_context. Callbacks never run from within a public
// method, and none follows on_closed() or abort().
#pragma once

#include <array>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/steady_timer.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>

#include "base/clock.h"
#include "base/ids.h"
#include "runtime/control/control.pb.h"
#include "transports/tcp/stream.h"

namespace gossamer::control {

using tcp::SocketStream;
using tcp::Tls;

inline constexpr std::uint32_t kMagic = 0x31435347;  // "GSC1"
inline constexpr std::size_t kFrameHeaderSize = 12;
inline constexpr std::size_t kBodyLimit = std::size_t{128} << 10;
// The limit for frames from the coordinator, because the roster grows with the world size.
inline constexpr std::size_t kRosterBodyLimit = std::size_t{256} << 20;
inline constexpr std::size_t kChunkSize = std::size_t{256} << 10;

// How long the remote side has to read the remaining frames after a normal close and after a rejection.
inline constexpr Duration kCloseTimeout = std::chrono::seconds(2);
inline constexpr Duration kRejectionTimeout = std::chrono::seconds(1);

// Serializes the header and body of a frame.
std::string encode(const wire::Frame& frame, std::size_t payload_size = 0);

class ControlLink : public std::enable_shared_from_this<ControlLink> {
 public:
  enum class CloseReason : std::uint8_t {
    end_of_stream,
    reset,
    key_mismatch,  // the remote side has a different key or none
  };

  enum class Direction : std::uint8_t { inbound, outbound };

  class Handler {
   public:
    // By default, the remote side only waits, so any frame is malformed.
    virtual void on_frame(ControlLink& link, wire::Frame&, std::string&) {
      on_malformed(link, "unexpected message");
    }
    // By default, closes the connection.
    virtual void on_malformed(ControlLink& link, const std::string&) { link.finish(kCloseTimeout); }
    virtual void on_closed(ControlLink&, CloseReason) {}
    // The write queue became empty, or is empty after the TLS handshake.
    virtual void on_idle(ControlLink&) {}

   protected:
    ~Handler() = default;
  };

  // Sees the first bytes of an inbound connection before the link does.
  class Router {
   public:
    enum class Outcome : std::uint8_t {
      control,   // the link continues
      preamble,  // the router has consumed a ConnectionPreamble, and must see the following bytes too
      taken,     // the router has taken the socket
    };
    virtual Outcome route(boost::asio::ip::tcp::socket& socket, bool has_preamble) = 0;

   protected:
    ~Router() = default;
  };

  // The connection is unencrypted if `tls` is null.
  ControlLink(boost::asio::ip::tcp::socket socket, Handler& handler, std::size_t body_limit,
              Tls* tls = nullptr, Direction direction = Direction::inbound);

  // Performs the TLS handshake, if any, and starts sending and receiving frames. An inbound connection
  // that `router` takes is reported as closed.
  void start(Router* router = nullptr);
  // Stops reading after the current frame.
  void pause() { paused_ = true; }
  bool paused() const { return paused_; }
  void resume();
  // Changes the largest size of a frame's body that this link accepts.
  void set_body_limit(std::size_t bytes) { body_limit_ = bytes; }

  // Returns true once frames can be written, that is, when no TLS handshake is outstanding.
  bool open() const { return open_; }
  // Returns true if the remote side sent plain text although TLS is required.
  bool missing_key() const { return open_ && tls_ != nullptr && !stream_.encrypted(); }

  void send(const wire::Frame& frame);
  // Sends `frame` with `size` bytes of `buffer`, starting at `offset`, as its payload.
  void send(const wire::Frame& frame, std::shared_ptr<const std::string> buffer, std::size_t offset,
            std::size_t size);
  // Sends the result of encode(), which several links can share.
  void send(std::shared_ptr<const std::string> encoded);
  bool writing() const { return !queue_.empty(); }

  // Flushes queued frames, shuts down the write side and waits up to `timeout` for the remote side to close.
  // Then calls on_closed(). `incoming` selects what happens to frames that arrive meanwhile.
  enum class Incoming : std::uint8_t { ignored, delivered };
  void finish(Duration timeout, Incoming incoming = Incoming::ignored);
  bool finishing() const { return finishing_; }
  // Closes the connection immediately, without a callback.
  void abort();

  // The endpoints are unspecified if the socket disconnected before the ControlLink was constructed.
  const boost::asio::ip::tcp::endpoint& remote() const { return remote_; }
  const boost::asio::ip::tcp::endpoint& local() const { return local_; }

  // The shortest round trip that the kernel has measured, which busy processes do not prolong. 0 if unknown.
  std::chrono::microseconds round_trip();

  // The remote host:port, with the rank if it is known.
  std::string remote_name() const;
  bool inbound() const { return direction_ == Direction::inbound; }

  std::optional<PeerId> peer;  // set by the handler once the remote process is a member of the run
  std::uint64_t log_sent = 0;  // the last entry of the membership log that was sent on this connection

 private:
  struct Outgoing {
    std::string head;
    std::shared_ptr<const std::string> buffer;
    std::size_t offset = 0;
    std::size_t size = 0;
  };

  void detect_protocol(Router* router, bool has_preamble = false);
  void encrypt(SocketStream::Encrypted::handshake_type side);
  void start_io();
  void read_header();
  void read_body();
  void read_payload();
  void deliver();
  void discard();
  void end_of_stream();
  void write();
  void shut_down();
  void close(CloseReason reason);
  void reject(const std::string& reason);

  SocketStream stream_;
  boost::asio::steady_timer timeout_;
  Handler* handler_;
  Tls* const tls_;
  const Direction direction_;
  std::size_t body_limit_;
  boost::asio::ip::tcp::endpoint remote_;
  boost::asio::ip::tcp::endpoint local_;

  std::array<unsigned char, kFrameHeaderSize> header_{};
  std::array<char, 4096> scratch_{};
  std::string body_;
  std::string payload_;
  wire::Frame frame_;
  bool open_ = false;
  bool paused_ = false;
  bool waiting_ = false;    // the read loop has stopped because of paused_
  bool malformed_ = false;  // further input cannot be parsed
  bool eof_ = false;        // received EOF; queued frames are still being written

  std::deque<Outgoing> queue_;
  bool finishing_ = false;
  bool ignoring_ = false;
  bool shut_down_ = false;
};

using LinkPtr = std::shared_ptr<ControlLink>;

}  // namespace gossamer::control
