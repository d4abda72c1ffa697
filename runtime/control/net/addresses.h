// Address parsing, and the choice of the addresses that the control plane binds and advertises.
//
// A loopback address is never advertised to another host, which would then connect to itself.
#pragma once

#include <boost/asio/ip/address.hpp>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"

namespace gossamer::control {

using IpAddress = boost::asio::ip::address;

struct HostPort {
  std::string host;
  std::uint16_t port = 0;
  std::uint16_t slot = 0;  // selects one of the processes that share the port; 0 if there is none

  std::string text() const;
};

// An address without a slot leads to the first one.
constexpr std::uint16_t slot_or_first(std::uint16_t slot) { return slot == 0 ? std::uint16_t{1} : slot; }

// Parses "host:port", "10.0.0.1:5000" or "[fe80::1]:5000", optionally followed by "/slot".
// Errors: invalid_argument.
Result<HostPort> parse_host_port(std::string_view text);
std::string format_host_port(std::string_view host, std::size_t port, std::size_t slot = 0);

// Converts an IPv4-mapped IPv6 address to IPv4. Other addresses are returned unchanged.
IpAddress unmap_v4(const IpAddress& address);
// Returns true for 127.0.0.0/8 and ::1.
bool is_loopback(const IpAddress& address);

// Returns true if the address belongs to this host.
bool is_local(const IpAddress& address);
// Like is_loopback() and is_local(), for a numeric address. Host names yield false.
bool is_loopback_literal(const std::string& text);
bool is_local_literal(const std::string& text);
// Returns the source address of the default route. Falls back to the first non-loopback address, then to
// 127.0.0.1.
IpAddress primary_address();

// The resolved form of ControlOptions::host.
struct ListenAddress {
  IpAddress bind;         // unspecified: all interfaces
  std::string advertise;  // if empty, peers use the source address of the connection
  bool loopback_only = false;
};
Result<ListenAddress> resolve_listen_address(const std::string& host);

// Resolves ControlOptions::advertise to an IP address. The port is 0 if `text` has none.
Result<HostPort> resolve_advertised(const std::string& text);

// Resolves a host name or numeric address. Blocks in the system resolver. Errors: not_found.
Result<std::vector<IpAddress>> resolve(const std::string& host);

// Returns the local host name.
std::string machine_name();
// Returns a nonzero value that is equal only for processes that share a loopback interface.
std::uint64_t machine_id();

}  // namespace gossamer::control
