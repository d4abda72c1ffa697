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
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <sstream>
#include <utility>

#include "base/file_descriptor.h"

namespace gossamer {
namespace {

// IPv4 addresses are mapped to IPv6, so that one comparison works for both.
using Bits = std::array<unsigned char, 16>;

std::optional<Bits> bits_of(const std::string& text) {
  Bits bits{};
  if (::inet_pton(AF_INET6, text.c_str(), bits.data()) == 1) return bits;
  in_addr ipv4{};
  if (::inet_pton(AF_INET, text.c_str(), &ipv4) != 1) return std::nullopt;
  bits[10] = bits[11] = 0xff;
  std::memcpy(bits.data() + 12, &ipv4, 4);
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
  const unsigned max_prefix = address.find(':') == std::string::npos ? 32 : 128;
  unsigned prefix = 0;
  const auto [end, error] = std::from_chars(digits.data(), digits.data() + digits.size(), prefix);
  if (error != std::errc() || end != digits.data() + digits.size() || prefix > max_prefix)
    return std::nullopt;
  subnet.prefix = prefix + 128 - max_prefix;
  return subnet;
}

bool in_subnet(const Bits& bits, const Subnet& subnet) {
  for (unsigned i = 0; i < subnet.prefix; ++i) {
    const unsigned mask = 0x80u >> (i % 8);
    if ((bits[i / 8] & mask) != (subnet.bits[i / 8] & mask)) return false;
  }
  return true;
}

// Returns the link speed in Mbit/s, or 0 if unknown. The speed that bridges and tunnels report is
// meaningless.
long speed_of(const std::string& interface) {
  const std::filesystem::path directory = "/sys/class/net/" + interface;
  std::error_code error;
  for (const char* marker : {"bridge", "tun_flags"})
    if (std::filesystem::exists(directory / marker, error)) return 0;
  long speed = 0;
  std::ifstream(directory / "speed") >> speed;
  return std::max(speed, 0L);
}

std::string fastest_among(const std::function<bool(const std::string&)>& is_allowed,
                          std::string_view preferred) {
  std::string fastest;
  std::pair<long, bool> best(-1, false);
  for (const NetworkAddress& address : network_addresses()) {
    if (address.loopback || address.link_local || address_matches("169.254.0.0/16", address)) continue;
    const std::pair<long, bool> score(speed_of(address.interface), address.text == preferred);
    if (score <= best || !is_allowed(address.interface)) continue;
    best = score;
    fastest = address.interface;
  }
  return fastest;
}

}  // namespace

double adapter_rate(const std::string& adapter) {
  const std::size_t colon = adapter.find(':');
  const std::string port = colon == adapter.npos ? "1" : adapter.substr(colon + 1);
  double gigabits = 0;
  std::ifstream(fmt::format("/sys/class/infiniband/{}/ports/{}/rate", adapter.substr(0, colon), port)) >>
      gigabits;
  if (gigabits > 0) return gigabits * 125e6;
  return static_cast<double>(speed_of(adapter)) * 125e3;
}

NetworkAddress network_address(const sockaddr* address) {
  NetworkAddress result;
  if (address == nullptr) return result;
  std::array<char, INET6_ADDRSTRLEN> text{};
  if (address->sa_family == AF_INET) {
    sockaddr_in ipv4{};
    std::memcpy(&ipv4, address, sizeof ipv4);
    result.text = ::inet_ntop(AF_INET, &ipv4.sin_addr, text.data(), text.size());
    result.loopback = (ntohl(ipv4.sin_addr.s_addr) >> 24) == 127;
  } else if (address->sa_family == AF_INET6) {
    sockaddr_in6 ipv6{};
    std::memcpy(&ipv6, address, sizeof ipv6);
    result.text = ::inet_ntop(AF_INET6, &ipv6.sin6_addr, text.data(), text.size());
    result.loopback = IN6_IS_ADDR_LOOPBACK(&ipv6.sin6_addr);
    result.link_local = IN6_IS_ADDR_LINKLOCAL(&ipv6.sin6_addr);
  }
  return result;
}

std::vector<NetworkAddress> network_addresses() {
  std::vector<NetworkAddress> result;
  ifaddrs* all = nullptr;
  if (::getifaddrs(&all) != 0) return result;
  const std::unique_ptr<ifaddrs, decltype(&::freeifaddrs)> owner(all, &::freeifaddrs);
  for (const ifaddrs* entry = all; entry != nullptr; entry = entry->ifa_next) {
    if ((entry->ifa_flags & IFF_UP) == 0) continue;
    NetworkAddress address = network_address(entry->ifa_addr);
    if (address.text.empty()) continue;
    address.interface = entry->ifa_name;
    result.push_back(std::move(address));
  }
  return result;
}

bool address_matches(std::string_view selector, const NetworkAddress& address) {
  if (selector == address.interface) return true;
  const auto subnet = subnet_of(selector);
  const auto bits = bits_of(address.text);
  return subnet && bits && in_subnet(*bits, *subnet);
}

std::vector<std::string> interfaces_of(std::string_view selector) {
  if (!subnet_of(selector)) return {std::string(selector)};
  std::vector<std::string> result;
  for (const NetworkAddress& address : network_addresses())
    if (address_matches(selector, address) && std::ranges::find(result, address.interface) == result.end())
      result.push_back(address.interface);
  return result;
}

Result<> check_interface(const std::string& selector) {
  if (const std::size_t comma = selector.find(','); comma != std::string::npos) {
    GOSSAMER_TRY(check_interface(selector.substr(0, comma)));
    return check_interface(selector.substr(comma + 1));
  }
  const std::string device = selector.substr(0, selector.find(':'));  // mlx5_0:1 is port 1 of mlx5_0
  std::error_code ignored;
  if (selector.empty() || !host_of(selector).empty()) return {};
  const auto is_in = [&](const char* all) {
    return selector.find('/') == std::string::npos && std::filesystem::exists(all + device, ignored);
  };
  if (is_in("/sys/class/infiniband/")) return {};
  if (is_in("/sys/class/net/"))
    return fail(
        Errc::not_found,
        fmt::format("network interface {} is down or has no address on this host; check `ip address show {}`",
                    selector, selector));
  std::set<std::string> available;
  for (const NetworkAddress& address : network_addresses()) available.insert(address.interface);
  return fail(
      Errc::not_found,
      fmt::format("no network interface, device or address matches {} on this host; available interfaces: {}",
                  selector, fmt::join(available, ", ")));
}

std::string host_of(std::string_view selector) {
  for (const NetworkAddress& address : network_addresses())
    if (address_matches(selector, address))
      return selector == address.interface ? address.interface : address.text;
  return {};
}

std::string source_address_for(const std::string& host) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;  // connect() on a UDP socket sends no packets
  addrinfo* all = nullptr;
  if (::getaddrinfo(host.c_str(), "9", &hints, &all) != 0) return {};
  const std::unique_ptr<addrinfo, decltype(&::freeaddrinfo)> owner(all, &::freeaddrinfo);
  for (const addrinfo* entry = all; entry != nullptr; entry = entry->ai_next) {
    const FileDescriptor socket(::socket(entry->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0));
    sockaddr_storage local{};
    socklen_t size = sizeof local;
    if (socket && ::connect(socket.number(), entry->ai_addr, entry->ai_addrlen) == 0 &&
        ::getsockname(socket.number(), reinterpret_cast<sockaddr*>(&local), &size) == 0)
      return network_address(reinterpret_cast<const sockaddr*>(&local)).text;
  }
  return {};
}

std::string fastest_interface(std::string_view preferred) {
  return fastest_among([](const std::string&) { return true; }, preferred);
}

std::string listed_interface(std::string_view list, std::string_view preferred) {
  const bool excludes = list.starts_with('^');
  if (excludes) list.remove_prefix(1);
  const bool exact = list.starts_with('=');
  if (exact) list.remove_prefix(1);
  std::vector<std::string> entries;
  std::istringstream stream{std::string(list)};
  for (std::string entry; std::getline(stream, entry, ',');)
    if (!entry.empty()) entries.push_back(entry);
  const auto matches = [exact](const std::string& name, const std::string& entry) {
    return exact ? name == entry : name.starts_with(entry);
  };
  if (excludes)
    return fastest_among(
        [&](const std::string& name) {
          return std::ranges::none_of(entries, std::bind_front(matches, name));
        },
        preferred);
  for (const std::string& entry : entries) {
    std::string found =
        fastest_among([&](const std::string& name) { return matches(name, entry); }, preferred);
    if (!found.empty()) return found;
  }
  return {};
}

}  // namespace gossamer
