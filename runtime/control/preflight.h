// What can be checked before a run.  Each problem is a line for people; an empty text means that there is
// none.
//
// Session::join() makes all of these checks, and `gossamer doctor --hosts` those of the network and the
// clocks.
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

// A port of this machine to which others can connect as long as the Doorstep exists.  The kernel answers, and
// no connection is ever served.
class ProbeListener {
 public:
  ProbeListener() = default;
  // `address` is one of this machine; empty: all interfaces.  Port 0: any that is free.
  static Result<ProbeListener> open(const std::string& address, std::uint16_t port = 0);

  // Returns when so many have connected, or the time is over.
  void wait_for(std::size_t callers, Duration timeout) const;

  std::uint16_t port() const { return port_; }  // 0: none is open

 private:
  FileDescriptor socket_;
  std::uint16_t port_ = 0;
};

struct Destination {
  std::string name;     // "peer 5 (n3)"
  std::string address;  // an IP address
  std::uint16_t port = 0;
};

inline constexpr Duration kReachTimeout = std::chrono::seconds(5);

// Connects to each of them, from the address `from` if there is one.  "cannot reach peer 5 (n3) at 10.1.0.3:
// Connection refused".  A port that refuses may not be open yet, so it is tried again until the time is over.
// Ends soon after the first problem, which has the remedy, so others may be missing.
std::vector<std::string> unreachable(const std::vector<Destination>& destinations, const std::string& from,
                                     Duration timeout = kReachTimeout);

// Raise the soft limit of this process to the hard one if a run needs that.
std::string check_open_files(std::size_t peers);
std::string check_locked_memory(std::size_t bytes);

// `ahead` is negative if the other clock is behind.
std::string check_clock_skew(const std::string& host, Duration ahead);

// The network devices of this machine that need no IP: InfiniBand, RoCE, EFA, Slingshot.
std::vector<std::string> rdma_devices();

}  // namespace gossamer
