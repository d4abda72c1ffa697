#include "runtime/control/net/addresses.h"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <boost/asio/ip/tcp.hpp>
#include <charconv>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <memory>
#include <optional>

#include "base/interfaces.h"

namespace gossamer::control {
namespace {

IpAddress address_of(const addrinfo& entry) {
  boost::asio::ip::tcp::endpoint endpoint;
  std::memcpy(endpoint.data(), entry.ai_addr, entry.ai_addrlen);
  return endpoint.address();
}

std::optional<IpAddress> parse_literal(const std::string& text) {
  boost::system::error_code error;
  const IpAddress address = boost::asio::ip::make_address(text, error);
  return error ? std::nullopt : std::optional(address);
}

// Returns 0 if `text` is not such a number.
std::uint16_t parse_16_bits(std::string_view text) {
  std::uint16_t number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  if (error != std::errc{} || end != text.data() + text.size()) return 0;
  return number;
}

struct LocalAddress {
  std::string interface;
  IpAddress address;
};

// Omits IPv6 link-local addresses, which are ambiguous without their interface.
std::vector<LocalAddress> local_addresses() {
  std::vector<LocalAddress> found;
  for (const NetworkAddress& address : network_addresses())
    if (!address.link_local)
      found.push_back({address.interface, boost::asio::ip::make_address(address.text)});
  return found;
}

std::string describe_interfaces() {
  std::string names;
  for (const LocalAddress& local : local_addresses()) {
    if (!names.empty()) names += ", ";
    names += local.interface + " (" + local.address.to_string() + ")";
  }
  return names;
}

}  // namespace

Result<HostPort> parse_host_port(std::string_view text) {
  const auto invalid = [&](std::string_view reason) {
    return fail(Errc::invalid_argument,
                "'" + std::string(text) + "' is not a valid host:port address: " + std::string(reason));
  };
  HostPort parsed;
  std::string_view port;
  if (!text.empty() && text.front() == '[') {
    const std::size_t close = text.find(']');
    if (close == std::string_view::npos) return invalid("missing closing bracket");
    parsed.host = text.substr(1, close - 1);
    if (close + 1 >= text.size() || text[close + 1] != ':')
      return invalid("missing port after the closing bracket");
    port = text.substr(close + 2);
  } else {
    const std::size_t colon = text.rfind(':');
    if (colon == std::string_view::npos) return invalid("missing port");
    parsed.host = text.substr(0, colon);
    if (parsed.host.find(':') != std::string::npos)
      return invalid("an IPv6 address needs brackets, as in [::1]:5000");
    port = text.substr(colon + 1);
  }
  if (parsed.host.empty()) return invalid("missing host");
  if (const std::size_t slash = port.find('/'); slash != std::string_view::npos) {
    parsed.slot = parse_16_bits(port.substr(slash + 1));
    if (parsed.slot == 0) return invalid("the slot must be a number from 1 to 65535");
    port = port.substr(0, slash);
  }
  parsed.port = parse_16_bits(port);
  if (parsed.port == 0) return invalid("the port must be a number from 1 to 65535");
  return parsed;
}

std::string format_host_port(std::string_view host, std::size_t port, std::size_t slot) {
  const bool v6 = host.find(':') != std::string_view::npos;
  std::string text(host);
  if (v6) text = "[" + text + "]";
  text.append(":").append(std::to_string(port));
  if (slot != 0) text.append("/").append(std::to_string(slot));
  return text;
}

std::string HostPort::text() const { return format_host_port(host, port, slot); }

IpAddress unmap_v4(const IpAddress& address) {
  if (address.is_v6() && address.to_v6().is_v4_mapped())
    return boost::asio::ip::make_address_v4(boost::asio::ip::v4_mapped, address.to_v6());
  return address;
}

bool is_loopback(const IpAddress& address) { return unmap_v4(address).is_loopback(); }

bool is_local(const IpAddress& address) {
  const IpAddress wanted = unmap_v4(address);
  if (wanted.is_loopback()) return true;
  const auto locals = local_addresses();
  return std::any_of(locals.begin(), locals.end(),
                     [&](const LocalAddress& l) { return l.address == wanted; });
}

bool is_loopback_literal(const std::string& text) {
  const auto address = parse_literal(text);
  return address && is_loopback(*address);
}

bool is_local_literal(const std::string& text) {
  const auto address = parse_literal(text);
  return address && is_local(*address);
}

IpAddress primary_address() {
  // This destination is reserved for documentation (RFC 5737), so only the default route matches it.
  const auto source = parse_literal(source_address_for("192.0.2.1"));
  if (source && !source->is_loopback() && !source->is_unspecified()) return *source;
  const auto locals = local_addresses();
  for (const bool v4 : {true, false})
    for (const LocalAddress& local : locals)
      if (!local.address.is_loopback() && local.address.is_v4() == v4) return local.address;
  return boost::asio::ip::address_v4::loopback();
}

Result<ListenAddress> resolve_listen_address(const std::string& host) {
  if (host.empty()) return ListenAddress{boost::asio::ip::address_v4::any(), "", false};
  IpAddress chosen;
  bool found = false;
  const auto locals = local_addresses();
  for (const LocalAddress& local : locals) {
    if (local.interface != host) continue;
    if (!found || (local.address.is_v4() && !chosen.is_v4())) chosen = local.address;
    found = true;
  }
  if (!found) {
    const auto addresses = resolve(host);
    if (!addresses)
      return fail(Errc::invalid_argument, "cannot listen on '" + host + "': no such network interface, and " +
                                              addresses.error().message +
                                              "; available interfaces: " + describe_interfaces());
    for (const IpAddress& address : *addresses) {
      if (address.is_unspecified()) return ListenAddress{address, "", false};
      if (!is_local(address)) continue;
      if (!found || (is_loopback(chosen) && !is_loopback(address))) chosen = address;
      found = true;
    }
    if (!found)
      return fail(Errc::invalid_argument,
                  "cannot listen on '" + host + "': " + addresses->front().to_string() +
                      " is not a local address; available interfaces: " + describe_interfaces());
    // The local host name often resolves to 127.0.1.1, which other hosts cannot reach, so listen on all
    // interfaces instead.
    if (!parse_literal(host) && is_loopback(chosen) && host != "localhost")
      return ListenAddress{boost::asio::ip::address_v4::any(), "", false};
  }
  return ListenAddress{chosen, chosen.to_string(), is_loopback(chosen)};
}

Result<HostPort> resolve_advertised(const std::string& text) {
  const bool has_port = !parse_literal(text) && text.find(':') != std::string::npos;
  const auto parsed = has_port ? parse_host_port(text) : HostPort{text};
  if (!parsed) return fail("control.advertise", parsed.error());
  if (parsed->slot != 0) return fail(Errc::invalid_argument, "control.advertise: expected host or host:port");
  const auto addresses = resolve(parsed->host);
  if (!addresses) return fail("control.advertise", addresses.error());
  const IpAddress& address = addresses->front();
  if (address.is_unspecified() || (is_loopback(address) && !parse_literal(parsed->host)))
    return fail(Errc::invalid_argument, "control.advertise: other hosts cannot connect to " +
                                            address.to_string() +
                                            "; specify the public IP address of this host");
  return HostPort{address.to_string(), parsed->port};
}

Result<std::vector<IpAddress>> resolve(const std::string& host) {
  if (const auto literal = parse_literal(host)) return std::vector{*literal};
  addrinfo hints{};
  hints.ai_family = AF_UNSPEC;
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* first = nullptr;
  if (const int status = getaddrinfo(host.c_str(), nullptr, &hints, &first); status != 0)
    return fail(Errc::not_found, "host name '" + host + "' does not resolve (" + gai_strerror(status) + ")");
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(first, &freeaddrinfo);
  std::vector<IpAddress> found;
  for (const addrinfo* i = first; i != nullptr; i = i->ai_next)
    if (i->ai_family == AF_INET || i->ai_family == AF_INET6) found.push_back(address_of(*i));
  if (found.empty()) return fail(Errc::not_found, "host name '" + host + "' has no IP address");
  return found;
}

std::string machine_name() {
  std::array<char, 256> name{};
  if (gethostname(name.data(), name.size() - 1) != 0) return "unknown";
  return name.data();
}

std::uint64_t machine_id() {
  std::string text;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> text;
  std::error_code ignored;
  text += std::filesystem::read_symlink("/proc/thread-self/ns/net", ignored).string();
  // Machines that were resumed from one snapshot have the same boot ID.
  text += machine_name() + primary_address().to_string();
  return std::hash<std::string>()(text) | 1;
}

}  // namespace gossamer::control
