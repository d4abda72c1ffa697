// The background threads of a TCP fabric, which own its sockets. This header hides Asio. Internal.
#pragma once

#include "transports/tcp/io_state.h"
#include "transports/tcp/tcp.h"

namespace gossamer::tcp {

// A link has up to this many connections, its lanes, and a fabric has as many threads. One flow is limited by
// its window and by the core that encrypts it, and many clouds limit its rate.
inline constexpr std::size_t kLanes = 4;
// Smaller puts all use the first lane, so a link opens the others only if it carries bulk data. This includes
// the 8-bit chunks of small models. Those have so few that sending four at once would delay the next hop.
inline constexpr std::size_t kStripedPutMin = 160 << 10;

// A put or a notification.
struct OutgoingMessage {
  std::uint64_t id = 0;  // 0 for a hello, whose completion is not reported
  bool wake = false;     // its completion wakes the fabric
  std::uint64_t region = 0;
  std::uint64_t offset = 0;
  std::span<const std::byte> body;  // must stay valid until the completion
  Notification notification;
  bool retransmission = false;  // see Put::retransmission
};

// The methods return immediately, and results appear in the IoState.
class IoThreads {
 public:
  // `state` must outlive the threads. Errors: io.
  static Result<std::unique_ptr<IoThreads>> start(const TcpOptions& options, std::uint64_t nonce,
                                                  IoState& state);
  // Waits up to 200 ms for queued messages to be sent.
  virtual ~IoThreads() = default;

  virtual std::uint16_t port() const = 0;

  // Connects to fabric `nonce`. The caller numbers its connections in increasing order. All lanes of one
  // share its number. With a `request`, TcpOptions::dialer opens them.
  virtual void connect(std::uint64_t connection, std::string host, std::uint16_t port, std::uint64_t nonce,
                       std::optional<SharedPort::Request> request) = 0;
  // Every message completes exactly once, even if its connection has closed.
  virtual void send(std::uint64_t connection, const OutgoingMessage& message) = 0;
  // If `flush` is set, sends the queued messages first.
  virtual void close(std::uint64_t connection, bool flush) = 0;
};

}  // namespace gossamer::tcp
