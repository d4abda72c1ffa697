// The network addresses of this machine, and the ways to name one in a setting: `eth0`, `10.1.0.0/16`,
// `10.1.2.3`.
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
  bool link_local = false;  // an IPv6 address that is only valid together with its interface
};

// The addresses of all interfaces that are up.
std::vector<NetworkAddress> network_addresses();

// Converts a socket address; `interface` stays empty. `text` is empty if it is not an IP address.
NetworkAddress network_address(const sockaddr* address);

// True if `wanted` names this address: its interface, the address itself, or a subnet that contains it.
bool names(std::string_view wanted, const NetworkAddress& address);

// The interfaces with an address in `wanted`, a subnet or an address. If `wanted` is neither, it is taken as
// the name of an interface or device and returned as it is.
std::vector<std::string> interfaces_of(std::string_view wanted);

// Errors: not_found, if `wanted` names no interface, RDMA device or address of this machine.  Empty is good.
Result<> check_interface(const std::string& wanted);

// The interface or address in `wanted` that a socket can listen on. Empty if `wanted` names no IP network of
// this machine, for example an RDMA device.
std::string host_of(std::string_view wanted);

// The address with which this machine connects to a host, given by its name or address.  Empty if it has
// none.
std::string address_towards(const std::string& host);

// The interface with the highest speed; among equals the one with the address `preferred`.  Without loopback
// and addresses that are valid on one link only.  Empty if there is no other.
std::string fastest_interface(std::string_view preferred);

}  // namespace gossamer
