// The optional first bytes of a connection, which select and identify a process before TLS begins.
//
//   preamble := u8 kind | u16 slot | u64 number
//   answer   := u64
//
// Several processes of a host can share one port, and the slot says which of them the client wants. The
// answer tells the client whether it has reached the expected process, or one that has replaced it. The
// format has a fixed size, so that the receiver can peek at it and then hand the socket to another process.
//
// Integers are little-endian. A preamble only routes a connection, whose ends TLS still authenticates.
#pragma once

#include <array>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "runtime/control/net/addresses.h"
#include "runtime/control/net/link_pool.h"

namespace gossamer::control {

struct ConnectionPreamble {
  // Neither a TLS record, a control frame nor a data connection starts with these bytes.
  enum class Kind : std::uint8_t {
    challenge = 0xd8,  // the answer is Identity::proof() of `number`, or kVacantSlot
    call_back = 0xd9,  // the connection that wire::Call `number` has asked for; there is no answer
  };
  using Bytes = std::array<unsigned char, 11>;

  Kind kind = Kind::challenge;
  std::uint16_t slot = 0;  // see PortMultiplexer
  std::uint64_t number = 0;

  Bytes pack() const;
  // Returns nullopt unless `bytes` starts with a whole preamble.
  static std::optional<ConnectionPreamble> parse(std::span<const unsigned char> bytes);
};

inline constexpr std::uint64_t kVacantSlot = 0;

// Identifies one process of a run.
struct Identity {
  std::string key;             // the run's pre-shared key
  std::uint64_t instance = 0;  // a random number that the process has drawn at start-up

  // Only a holder of the key can compute this. It is never kVacantSlot.
  std::uint64_t proof(std::uint64_t challenge) const;
};

using SocketPtr = std::shared_ptr<Tcp::socket>;
// The socket is meaningful only without an error.
using ConnectCallback = std::function<void(boost::system::error_code, SocketPtr)>;

// Writes a few bytes to a new connection, which never blocks. Returns false if it has broken.
bool send_at_once(Tcp::socket& socket, boost::asio::const_buffer bytes);

// Sends the preamble on a connected socket. Fails with connection_refused if the slot is vacant or has a
// process other than `expected`, and with timed_out if there is no answer.
void challenge(SocketPtr socket, std::uint16_t slot, const std::optional<Identity>& expected,
               ConnectCallback done);

// How long a TCP handshake may take on a working path, if two SYNs are lost.
inline constexpr Duration kHandshakeTimeout = std::chrono::milliseconds(3500);

// Opens one connection. The addresses of a host name are tried in turn.
class Connector : public std::enable_shared_from_this<Connector> {
 public:
  struct Request {
    std::string address;  // an IP address or a host name
    std::uint32_t port = 0;
    // With either of these, the connection starts with challenge().
    std::uint32_t slot = 0;
    std::optional<Identity> expected = {};
    Duration timeout = kHandshakeTimeout;  // for the TCP handshake with each address
    Duration retry_for{};                  // how long to retry after errors other than a refusal
    bool retries_refusal = false;          // retry only refusals instead, for a port that may not be open yet
    std::string source = {};               // if set, the local IP address
    // Replaces an endpoint of `address`, if set.
    std::function<Tcp::endpoint(const Tcp::endpoint&)> translate = {};
  };

  // Calls `done` once, and never from within this call.
  static std::shared_ptr<Connector> start(boost::asio::io_context& io, Request request, ConnectCallback done);
  // Ends the attempt without calling `done`.
  void cancel();

 private:
  Connector(boost::asio::io_context& io, Request request, ConnectCallback done);

  void resolve();
  void connect();
  void on_result(boost::system::error_code error);

  const Request request_;
  ConnectCallback done_;
  Tcp::resolver resolver_;
  std::vector<Tcp::endpoint> endpoints_;  // those that have not failed
  Instant started_ = steady_now();        // when the attempts at the first of them began
  Timer timer_;
  SocketPtr socket_;
};

// Whether a Connector has failed because the host name is unknown.
inline bool is_unknown_host(boost::system::error_code error) {
  return error.category() == boost::asio::error::get_netdb_category();
}

}  // namespace gossamer::control
