// Decides which unauthenticated connection a full listener closes. The control plane and the tcp backend
// share this policy.
#pragma once

#include <algorithm>
#include <boost/asio/ip/address.hpp>
#include <cstddef>
#include <map>
#include <span>

namespace gossamer::tcp {

// Returns the part of an address that its owner cannot vary. One IPv6 host usually has a whole /64 network.
inline boost::asio::ip::address network_of(const boost::asio::ip::address& address) {
  if (address.is_v4() || address.to_v6().is_v4_mapped()) return address;
  auto bytes = address.to_v6().to_bytes();
  std::fill(bytes.begin() + 8, bytes.end(), 0);
  return boost::asio::ip::address_v6(bytes);
}

// Takes the remote addresses of the connections, oldest first, and returns the index of the one to close:
// the oldest of the client that has the most. A flood therefore displaces only its own connections, however
// long the handshake of a distant peer takes. REQUIRES: `remotes` is not empty.
inline std::size_t connection_to_drop(std::span<const boost::asio::ip::address> remotes) {
  std::map<boost::asio::ip::address, std::size_t> counts;
  std::size_t most = 0;
  for (const auto& remote : remotes) most = std::max(most, ++counts[network_of(remote)]);
  std::size_t index = 0;
  while (counts[network_of(remotes[index])] < most) ++index;
  return index;
}

}  // namespace gossamer::tcp
