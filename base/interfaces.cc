#include "base/interfaces.h"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <memory>
#include <optional>
#include <set>
#include <utility>

#include "base/file_descriptor.h"

namespace gossamer {
namespace {

// IPv4 addresses are mapped to IPv6, so that one comparison works for both.
using Bits = std::array<unsigned char, 16>;

std::optional<Bits> bits_of(const std::string& text) {
  Bits bits{};
  if (::inet_pton(AF_INET6, text.c_str(), bits.data()) == 1) return bits;
  in_addr four{};
  if (::inet_pton(AF_INET, text.c_str(), &four) != 1) return std::nullopt;
  bits[10] = bits[11] = 0xff;
  std::memcpy(bits.data() + 12, &four, 4);
  return bits;
}

struct Subnet {
  Bits bits{};
  unsigned prefix = 128;
};

// Parses "10.1.0.0/16" or "10.1.2.3".
std::optional<Subnet> subnet_of(std::string_view text) {
  const std::size_t slash = text.find('/');
  const std::string address(text.substr(0, slash));
  const auto bits = bits_of(address);
  if (!bits) return std::nullopt;
  Subnet subnet{*bits, 128};
  if (slash == std::string_view::npos) return subnet;
  const std::string_view digits = text.substr(slash + 1);
  const unsigned longest = address.find(':') == std::string::npos ? 32 : 128;
  unsigned prefix = 0;
  const auto [end, error] = std::from_chars(digits.data(), digits.data() + digits.size(), prefix);
  if (error != std::errc() || end != digits.data() + digits.size() || prefix > longest) return std::nullopt;
  subnet.prefix = prefix + 128 - longest;
  return subnet;
}

bool lies_in(const Bits& bits, const Subnet& subnet) {
  for (unsigned i = 0; i < subnet.prefix; ++i) {
    const unsigned mask = 0x80u >> (i % 8);
    if ((bits[i / 8] & mask) != (subnet.bits[i / 8] & mask)) return false;
  }
  return true;
}

// In Mbit/s; 0 if it is unknown.  Bridges and tunnels have no speed of their own, but report one.
long speed_of(const std::string& interface) {
  const std::filesystem::path directory = "/sys/class/net/" + interface;
  std::error_code error;
  for (const char* made : {"bridge", "tun_flags"})
    if (std::filesystem::exists(directory / made, error)) return 0;
  long speed = 0;
  std::ifstream(directory / "speed") >> speed;
  return std::max(speed, 0L);
}

}  // namespace

NetworkAddress network_address(const sockaddr* address) {
  NetworkAddress result;
  if (address == nullptr) return result;
  std::array<char, INET6_ADDRSTRLEN> text{};
  if (address->sa_family == AF_INET) {
    sockaddr_in four{};
    std::memcpy(&four, address, sizeof four);
    result.text = ::inet_ntop(AF_INET, &four.sin_addr, text.data(), text.size());
    result.loopback = (ntohl(four.sin_addr.s_addr) >> 24) == 127;
  } else if (address->sa_family == AF_INET6) {
    sockaddr_in6 six{};
    std::memcpy(&six, address, sizeof six);
    result.text = ::inet_ntop(AF_INET6, &six.sin6_addr, text.data(), text.size());
    result.loopback = IN6_IS_ADDR_LOOPBACK(&six.sin6_addr);
    result.link_local = IN6_IS_ADDR_LINKLOCAL(&six.sin6_addr);
  }
  return result;
}

std::vector<NetworkAddress> network_addresses() {
  std::vector<NetworkAddress> result;
  ifaddrs* all = nullptr;
  if (::getifaddrs(&all) != 0) return result;
  const std::unique_ptr<ifaddrs, decltype(&::freeifaddrs)> owner(all, &::freeifaddrs);
  for (const ifaddrs* one = all; one != nullptr; one = one->ifa_next) {
    if ((one->ifa_flags & IFF_UP) == 0) continue;
    NetworkAddress address = network_address(one->ifa_addr);
    if (address.text.empty()) continue;
    address.interface = one->ifa_name;
    result.push_back(std::move(address));
  }
  return result;
}

bool names(std::string_view wanted, const NetworkAddress& address) {
  if (wanted == address.interface) return true;
  const auto subnet = subnet_of(wanted);
  const auto bits = bits_of(address.text);
  return subnet && bits && lies_in(*bits, *subnet);
}

std::vector<std::string> interfaces_of(std::string_view wanted) {
  if (!subnet_of(wanted)) return {std::string(wanted)};
  std::vector<std::string> result;
  for (const NetworkAddress& address : network_addresses())
    if (names(wanted, address) && std::ranges::find(result, address.interface) == result.end())
      result.push_back(address.interface);
  return result;
}

Result<> check_interface(const std::string& wanted) {
  const std::string device = wanted.substr(0, wanted.find(':'));  // mlx5_0:1 is port 1 of mlx5_0
  std::error_code ignored;
  if (wanted.empty() || !host_of(wanted).empty()) return {};
  const auto is_in = [&](const char* all) {
    return wanted.find('/') == std::string::npos && std::filesystem::exists(all + device, ignored);
  };
  if (is_in("/sys/class/infiniband/")) return {};
  if (is_in("/sys/class/net/"))
    return fail(Errc::not_found,
                fmt::format("the network interface {} is down or has no address on this machine; "
                            "`ip address show {}` says more",
                            wanted, wanted));
  std::set<std::string> here;
  for (const NetworkAddress& address : network_addresses()) here.insert(address.interface);
  return fail(Errc::not_found,
              fmt::format("there is no network interface, device or address {} on this machine; "
                          "it has {}",
                          wanted, fmt::join(here, ", ")));
}

std::string host_of(std::string_view wanted) {
  for (const NetworkAddress& address : network_addresses())
    if (names(wanted, address)) return wanted == address.interface ? address.interface : address.text;
  return {};
}

std::string address_towards(const std::string& host) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;  // connecting such a socket sends nothing
  addrinfo* all = nullptr;
  if (::getaddrinfo(host.c_str(), "9", &hints, &all) != 0) return {};
  const std::unique_ptr<addrinfo, decltype(&::freeaddrinfo)> owner(all, &::freeaddrinfo);
  for (const addrinfo* one = all; one != nullptr; one = one->ai_next) {
    const FileDescriptor socket(::socket(one->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0));
    sockaddr_storage own{};
    socklen_t size = sizeof own;
    if (socket && ::connect(socket.number(), one->ai_addr, one->ai_addrlen) == 0 &&
        ::getsockname(socket.number(), reinterpret_cast<sockaddr*>(&own), &size) == 0)
      return network_address(reinterpret_cast<const sockaddr*>(&own)).text;
  }
  return {};
}

std::string fastest_interface(std::string_view preferred) {
  std::string fastest;
  std::pair<long, bool> most(-1, false);
  for (const NetworkAddress& address : network_addresses()) {
    if (address.loopback || address.link_local || names("169.254.0.0/16", address)) continue;
    const std::pair<long, bool> worth(speed_of(address.interface), address.text == preferred);
    if (worth <= most) continue;
    most = worth;
    fastest = address.interface;
  }
  return fastest;
}

}  // namespace gossamer
