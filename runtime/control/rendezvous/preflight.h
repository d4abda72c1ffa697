// Checks that run before training. Each returns a human-readable problem description, or an empty result.
//
// ExchangeSession::join() runs all of them.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/file_descriptor.h"
#include "base/result.h"

namespace gossamer {

// A listening port that lets other hosts test connectivity. No data is ever read from its connections.
class ProbeListener {
 public:
  ProbeListener() = default;
  // Binds the local `address`, or all interfaces if it is empty. Port 0 selects a free port.
  static Result<ProbeListener> open(const std::string& address, std::uint16_t port = 0);

  std::uint16_t port() const { return port_; }  // 0 if not listening

 private:
  FileDescriptor socket_;
  std::uint16_t port_ = 0;
};

struct Destination {
  std::string name;     // for error messages, e.g. "peer 5 (n3)"
  std::string address;  // an IP address
  std::uint16_t port = 0;
};

inline constexpr Duration kReachTimeout = std::chrono::seconds(5);
inline constexpr const char* kReachRemedy =
    "; open the peers' ports in the firewall (control.port), set control.advertise behind NAT, or select "
    "another network with transport.interface";

// Connects to each destination, from source address `from` unless it is empty, and returns one message per
// failure. Refused connections are retried until the timeout, because the port may not be open yet. Probing
// stops after the first batch with a failure, so the list may be incomplete. The first message includes the
// remedy.
std::vector<std::string> unreachable(const std::vector<Destination>& destinations, const std::string& from,
                                     Duration timeout = kReachTimeout);

// These checks raise the soft resource limit to the hard limit if the run needs it.
std::string check_open_files(std::size_t peers);
std::string check_locked_memory(std::size_t bytes);

// Returns the size of this process's CPU affinity mask, or 0 if it is unknown.
std::size_t usable_cores();
// Checks that number for a process that trains on a GPU.
std::string check_cores_for_gpu(std::size_t cores);

// `ahead` is the clock of `host` minus the local clock.
std::string check_clock_skew(const std::string& host, Duration ahead);

// Returns the names of the local RDMA devices (InfiniBand, RoCE, EFA, Slingshot).
std::vector<std::string> rdma_devices();

}  // namespace gossamer
