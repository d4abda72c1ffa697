// Discovery of local network interfaces.
//
// A selector identifies a network by interface name (`eth0`), subnet (`10.1.0.0/16`) or address (`10.1.2.3`).
#pragma once

#include <sys/socket.h>

#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct NetworkAddress {
  std::string interface;
  std::string text;  // "10.1.2.3", without a port
  bool loopback = false;
  bool link_local = false;  // IPv6 link-local address, valid only on its interface
};

// Returns the addresses of all interfaces that are up.
std::vector<NetworkAddress> network_addresses();

// Converts a socket address, leaving `interface` empty. `text` is empty for non-IP addresses.
NetworkAddress network_address(const sockaddr* address);

// Returns whether `selector` is the address itself, its interface, or a subnet that contains it.
bool address_matches(std::string_view selector, const NetworkAddress& address);

// Returns the interfaces that match a subnet or address. Any other selector is treated as an interface or
// device name and returned unchanged.
std::vector<std::string> interfaces_of(std::string_view selector);

// Fails with not_found if `selector` matches no local interface, RDMA device or address. An empty selector is
// valid.
Result<> check_interface(const std::string& selector);

// Returns the interface or address to listen on, or an empty string if `selector` matches no local IP network
// (for example, if it is an RDMA device).
std::string host_of(std::string_view selector);

// Returns the local source address for connections to `host` (a name or address), or an empty string if there
// is no route.
std::string source_address_for(const std::string& host);

// Returns the nominal rate of an RDMA port ("mlx5_3:1"), an RDMA adapter ("mlx5_3") or an interface ("eth0")
// in bytes per second, or 0 if it is unknown.
double adapter_rate(const std::string& adapter);

// Returns the interface with the highest link speed, breaking ties in favour of the address `preferred`.
// Ignores loopback and link-local addresses, and returns an empty string if there are no others.
std::string fastest_interface(std::string_view preferred);

// Returns the local interface that a value of NCCL_SOCKET_IFNAME selects: a comma-separated list of prefixes,
// of exact names after `=`, or of exclusions after `^`. Earlier entries win, and then the rules above.
std::string listed_interface(std::string_view list, std::string_view preferred);

}  // namespace gossamer
