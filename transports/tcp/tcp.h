// The built-in backend: TCP with TLS 1.3 between hosts, and shared memory within a host.
//
// A fabric opens one connection to each peer that it sends to, and spreads large puts over up to four. Up to
// four background threads encrypt directly from the source of a put and decrypt into its target, so transfers
// continue while the caller computes.
//
// A successful Completion means that most of the put has left the host and that its source may be reused, not
// that the peer has seen the notification. A link goes down if a connection is reset, fails an integrity
// check or times out.
#pragma once

#include <chrono>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "base/clock.h"
#include "transports/device_memory.h"
#include "transports/fabric.h"
#include "transports/tcp/shared_port.h"

namespace gossamer {

struct TcpOptions {
  // The pre-shared key. If empty, connections are neither authenticated nor encrypted.
  std::string key;
  // The IP address and port to listen on and to advertise. Port 0 selects a free port.
  std::string host = "127.0.0.1";
  std::uint16_t port = 0;
  // If set, the fabric opens no port. `host` and `port` are then only advertised, and may be left empty and
  // 0 for complete_tcp_address() to fill in.
  std::shared_ptr<SharedPort> shared_port;
  // If set, opens the connections to the fabrics whose addresses complete_tcp_address() has given a rank.
  std::shared_ptr<SharedPort> dialer;
  bool requires_host = true;  // advertised for SharedPort::Request
  // A connection is closed after this long without incoming data. Idle connections exchange keepalives.
  Duration timeout = std::chrono::seconds(10);
  // Returned by Fabric::tcp_fallback_cause().
  std::string fallback_cause = "the tcp backend does not use RDMA; set transport.backend to ucx or libfabric";

  // Maximum number of incomplete puts per link. Beyond it, put() returns would_block.
  std::size_t puts_in_flight_max = 64;
  // If false, peers on the same host also communicate through TCP.
  bool use_shared_memory = true;
  // The device for allocate_device(). Its path must be DevicePath::staged.
  Device device;
};

// Errors: io if the port cannot be opened; unsupported for DevicePath::direct.
Result<std::unique_ptr<Fabric>> make_tcp(const TcpOptions& options = {});

// Fills in the host and port if a TCP fabric's address lacks them. Returns other addresses unchanged.
// `rank` is that of the fabric's peer, and matters only if the fabric has no port of its own.
std::string complete_tcp_address(const std::string& address, const std::string& host, std::uint16_t port,
                                 std::optional<PeerId> rank = {});

}  // namespace gossamer
