#include "runtime/control/rendezvous/preflight.h"

#include <fmt/format.h>
#include <sched.h>
#include <sys/resource.h>
#include <sys/socket.h>

#include <algorithm>
#include <boost/asio/ip/tcp.hpp>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <filesystem>

#include "runtime/control/net/connection_preamble.h"

namespace gossamer {
namespace {

using Endpoint = boost::asio::ip::tcp::endpoint;
using control::IpAddress;

constexpr std::size_t kMaxConcurrentProbes = 64;
constexpr Duration kMaxClockSkew = std::chrono::seconds(5);

FileDescriptor new_socket(const Endpoint& endpoint) {
  return FileDescriptor(
      ::socket(endpoint.protocol().family(), SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, IPPROTO_TCP));
}

std::vector<std::string> probe_batch(std::span<const Destination> batch, const std::string& from,
                                     Duration timeout) {
  boost::asio::io_context io;
  std::vector<boost::system::error_code> errors(batch.size());
  for (std::size_t i = 0; i < batch.size(); ++i) {
    const control::Connector::Request request{.address = batch[i].address,
                                              .port = batch[i].port,
                                              .timeout = timeout,
                                              .retry_for = timeout,
                                              .retries_refusal = true,
                                              .source = from};
    control::Connector::start(io, request, [&errors, i](auto error, const auto&) { errors[i] = error; });
  }
  io.run();
  std::vector<std::string> problems;
  for (std::size_t i = 0; i < batch.size(); ++i) {
    if (!errors[i]) continue;
    std::string reason = errors[i].message();
    if (errors[i] == boost::asio::error::timed_out)
      reason = fmt::format("no response within {:g} s", seconds(timeout));
    problems.push_back(fmt::format("cannot reach {} at {}: {}", batch[i].name, batch[i].address, reason));
  }
  return problems;
}

// If the soft limit is below `needed`, raises it to the hard limit and returns the new value. Otherwise
// returns RLIM_INFINITY.
rlim_t raise_limit(int resource, rlim_t needed) {
  rlimit limit{};
  if (::getrlimit(resource, &limit) != 0 || limit.rlim_cur >= needed) return RLIM_INFINITY;
  limit.rlim_cur = limit.rlim_max;
  ::setrlimit(resource, &limit);
  ::getrlimit(resource, &limit);
  return limit.rlim_cur;
}

}  // namespace

Result<ProbeListener> ProbeListener::open(const std::string& address, std::uint16_t port) {
  boost::system::error_code parse_error;
  const IpAddress named = boost::asio::ip::make_address(address, parse_error);
  // Prefer a dual-stack socket.
  std::vector<IpAddress> addresses = {named};
  if (parse_error) addresses = {boost::asio::ip::address_v6::any(), boost::asio::ip::address_v4::any()};
  int error = 0;
  for (const IpAddress& each : addresses) {
    Endpoint endpoint(each, port);
    ProbeListener listener;
    listener.socket_ = new_socket(endpoint);
    const int v6_only = 0;
    if (each.is_v6())
      ::setsockopt(listener.socket_.number(), IPPROTO_IPV6, IPV6_V6ONLY, &v6_only, sizeof v6_only);
    socklen_t size = static_cast<socklen_t>(endpoint.capacity());
    if (::bind(listener.socket_.number(), endpoint.data(), static_cast<socklen_t>(endpoint.size())) == 0 &&
        ::listen(listener.socket_.number(), SOMAXCONN) == 0 &&
        ::getsockname(listener.socket_.number(), endpoint.data(), &size) == 0) {
      listener.port_ = endpoint.port();
      return listener;
    }
    error = errno;
  }
  return fail(Errc::io,
              "cannot listen on " + (parse_error ? "this machine" : address) + ": " + std::strerror(error));
}

std::vector<std::string> unreachable(const std::vector<Destination>& destinations, const std::string& from,
                                     Duration timeout) {
  std::vector<std::string> problems;
  for (std::size_t i = 0; i < destinations.size() && problems.empty(); i += kMaxConcurrentProbes)
    problems = probe_batch({&destinations[i], std::min(kMaxConcurrentProbes, destinations.size() - i)}, from,
                           timeout);
  if (!problems.empty()) problems.front() += kReachRemedy;
  return problems;
}

std::string check_open_files(std::size_t peers) {
  const std::size_t needed = 3 * peers + 64;  // the coordinator needs the most
  const rlim_t allowed = raise_limit(RLIMIT_NOFILE, needed);
  if (allowed >= needed) return {};
  return "this process may open " + std::to_string(allowed) + " files, but a run of " +
         std::to_string(peers) + " peers needs " + std::to_string(needed) +
         ": raise the hard limit (`ulimit -Hn`, or nofile in /etc/security/limits.conf)";
}

std::string check_locked_memory(std::size_t bytes) {
  // `bytes` lacks the pools of the RDMA library, so the limit is always raised as far as possible.
  const rlim_t allowed = raise_limit(RLIMIT_MEMLOCK, RLIM_INFINITY);
  if (allowed >= bytes) return {};
  return "this process may lock " + std::to_string(allowed >> 20) + " MiB of memory, but RDMA needs about " +
         std::to_string((bytes >> 20) + 1) +
         " MiB for this model: run `ulimit -l unlimited`, or raise memlock in /etc/security/limits.conf";
}

std::size_t usable_cores() {
  cpu_set_t set;
  CPU_ZERO(&set);
  return ::sched_getaffinity(0, sizeof set, &set) == 0 ? static_cast<std::size_t>(CPU_COUNT(&set)) : 0;
}

std::string check_cores_for_gpu(std::size_t cores) {
  if (cores != 1) return {};
  return "this process may use only one CPU core, so its GPU will idle while the exchange or a data loader "
         "runs: give it at least 4 (`srun --cpus-per-task=4`, or `mpirun --bind-to none`)";
}

std::string check_clock_skew(const std::string& host, Duration ahead) {
  if (std::chrono::abs(ahead) < kMaxClockSkew) return {};
  return "the clock of " + host + " is " +
         std::to_string(std::chrono::duration_cast<std::chrono::seconds>(std::chrono::abs(ahead)).count()) +
         " s " + (ahead > Duration::zero() ? "ahead of" : "behind") + " that of " + control::machine_name() +
         ", so their log timestamps are not comparable; synchronize the clocks with NTP";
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
