#include "runtime/control/preflight.h"

#include <fmt/format.h>
#include <poll.h>
#include <sys/resource.h>
#include <sys/socket.h>

#include <algorithm>
#include <boost/asio/ip/tcp.hpp>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <filesystem>
#include <thread>

#include "runtime/control/addresses.h"

namespace gossamer {
namespace {

using Endpoint = boost::asio::ip::tcp::endpoint;
using control::IpAddress;

constexpr std::size_t kAtOnce = 64;  // connections of unreachable()
constexpr Duration kClockDifference = std::chrono::seconds(5);

FileDescriptor new_socket(const Endpoint& endpoint) {
  return FileDescriptor(
      ::socket(endpoint.protocol().family(), SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, IPPROTO_TCP));
}

// EINPROGRESS if the connection was made or is under way, else another errno.
int connect_from(int socket, const std::string& from, const Endpoint& to) {
  boost::system::error_code wrong;
  const Endpoint source(boost::asio::ip::make_address(from, wrong), 0);
  if (!wrong && ::bind(socket, source.data(), source.size()) != 0) return errno;
  return ::connect(socket, to.data(), to.size()) == 0 ? EINPROGRESS : errno;
}

std::vector<std::string> try_some(const Destination* first, std::size_t count, const std::string& from,
                                  Duration timeout) {
  constexpr int kAgainMs = 50;  // how soon a port is tried again that was not open yet
  std::vector<FileDescriptor> sockets(count);
  std::vector<pollfd> waited(count, {-1, POLLOUT, 0});
  std::vector<int> errors(count, ECONNREFUSED);  // 0: reached; EINPROGRESS: there is no answer yet
  const auto until = std::chrono::steady_clock::now() + timeout;
  for (bool open = true; open && std::chrono::steady_clock::now() < until;) {
    for (std::size_t i = 0; i < count; ++i) {
      if (errors[i] != ECONNREFUSED) continue;
      boost::system::error_code wrong;
      const Endpoint to(boost::asio::ip::make_address(first[i].address, wrong), first[i].port);
      sockets[i] = new_socket(to);
      errors[i] = wrong ? EINVAL : connect_from(sockets[i].number(), from, to);
      waited[i].fd = errors[i] == EINPROGRESS ? sockets[i].number() : -1;
    }
    ::poll(waited.data(), waited.size(), kAgainMs);
    open = false;
    bool rejected = false;
    for (std::size_t i = 0; i < count; ++i) {
      if (waited[i].fd >= 0 && waited[i].revents != 0) {
        socklen_t size = sizeof errors[i];
        ::getsockopt(waited[i].fd, SOL_SOCKET, SO_ERROR, &errors[i], &size);
        waited[i].fd = -1;
      }
      rejected |= errors[i] == ECONNREFUSED;
      open |= errors[i] == EINPROGRESS || errors[i] == ECONNREFUSED;
    }
    if (rejected) std::this_thread::sleep_for(std::chrono::milliseconds(kAgainMs));
  }
  std::vector<std::string> problems;
  for (std::size_t i = 0; i < count; ++i) {
    if (errors[i] == 0) continue;
    const std::string why = errors[i] == EINPROGRESS
                                ? fmt::format("no answer within {:g} s", seconds(timeout))
                                : std::strerror(errors[i]);
    problems.push_back(fmt::format("cannot reach {} at {}: {}", first[i].name, first[i].address, why));
  }
  return problems;
}

// The soft limit, after raising it if it is below `needed`.
rlim_t raise(int resource, rlim_t needed) {
  rlimit limit{};
  if (::getrlimit(resource, &limit) != 0 || limit.rlim_cur >= needed) return RLIM_INFINITY;
  limit.rlim_cur = limit.rlim_max;
  ::setrlimit(resource, &limit);
  ::getrlimit(resource, &limit);
  return limit.rlim_cur;
}

}  // namespace

Result<ProbeListener> ProbeListener::open(const std::string& address, std::uint16_t port) {
  boost::system::error_code wrong;
  const IpAddress named = boost::asio::ip::make_address(address, wrong);
  // One socket for IPv4 and IPv6, if this machine has both.
  std::vector<IpAddress> addresses = {named};
  if (wrong) addresses = {boost::asio::ip::address_v6::any(), boost::asio::ip::address_v4::any()};
  int error = 0;
  for (const IpAddress& each : addresses) {
    Endpoint endpoint(each, port);
    ProbeListener made;
    made.socket_ = new_socket(endpoint);
    const int both = 0;
    if (each.is_v6()) ::setsockopt(made.socket_.number(), IPPROTO_IPV6, IPV6_V6ONLY, &both, sizeof both);
    socklen_t size = static_cast<socklen_t>(endpoint.capacity());
    if (::bind(made.socket_.number(), endpoint.data(), static_cast<socklen_t>(endpoint.size())) == 0 &&
        ::listen(made.socket_.number(), SOMAXCONN) == 0 &&
        ::getsockname(made.socket_.number(), endpoint.data(), &size) == 0) {
      made.port_ = endpoint.port();
      return made;
    }
    error = errno;
  }
  return fail(Errc::io,
              "cannot listen on " + (wrong ? "this machine" : address) + ": " + std::strerror(error));
}

void ProbeListener::wait_for(std::size_t callers, Duration timeout) const {
  const auto until = std::chrono::steady_clock::now() + timeout;
  pollfd waited{socket_.number(), POLLIN, 0};
  while (callers > 0) {
    const auto left =
        std::chrono::ceil<std::chrono::milliseconds>(until - std::chrono::steady_clock::now()).count();
    if (left <= 0) return;
    if (::poll(&waited, 1, static_cast<int>(left)) <= 0) continue;
    if (const FileDescriptor caller(::accept(socket_.number(), nullptr, nullptr)); caller) --callers;
  }
}

std::vector<std::string> unreachable(const std::vector<Destination>& destinations, const std::string& from,
                                     Duration timeout) {
  std::vector<std::string> problems;
  for (std::size_t i = 0; i < destinations.size() && problems.empty(); i += kAtOnce)
    problems = try_some(&destinations[i], std::min(kAtOnce, destinations.size() - i), from, timeout);
  if (!problems.empty())
    problems.front() +=
        "; let firewalls pass all ports between the hosts of a run, or name another network in "
        "transport.interface";
  return problems;
}

std::string check_open_files(std::size_t peers) {
  const std::size_t needed = 3 * peers + 64;  // of the peer where all others join
  const rlim_t allowed = raise(RLIMIT_NOFILE, needed);
  if (allowed >= needed) return {};
  return "this process may open " + std::to_string(allowed) + " files, but a run of " +
         std::to_string(peers) + " peers needs " + std::to_string(needed) +
         ": raise the hard limit (`ulimit -Hn`, or nofile in /etc/security/limits.conf)";
}

std::string check_locked_memory(std::size_t bytes) {
  const rlim_t allowed = raise(RLIMIT_MEMLOCK, bytes);
  if (allowed >= bytes) return {};
  return "this process may lock " + std::to_string(allowed >> 20) + " MiB of memory, but RDMA needs about " +
         std::to_string((bytes >> 20) + 1) +
         " MiB for this model: `ulimit -l unlimited`, or memlock in "
         "/etc/security/limits.conf";
}

std::string check_clock_skew(const std::string& host, Duration ahead) {
  if (std::chrono::abs(ahead) < kClockDifference) return {};
  return "the clock of " + host + " is " +
         std::to_string(std::chrono::duration_cast<std::chrono::seconds>(std::chrono::abs(ahead)).count()) +
         " s " + (ahead > Duration::zero() ? "ahead of" : "behind") + " that of " + control::machine_name() +
         ", so the times of their log lines do not fit together; synchronize them by NTP";
}

std::vector<std::string> rdma_devices() {
  std::vector<std::string> devices;
  std::error_code none;
  for (const char* directory : {"/sys/class/infiniband", "/sys/class/cxi"})
    for (const auto& entry : std::filesystem::directory_iterator(directory, none))
      devices.push_back(entry.path().filename().string());
  std::sort(devices.begin(), devices.end());
  return devices;
}

}  // namespace gossamer
