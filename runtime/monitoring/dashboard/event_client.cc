#include "runtime/monitoring/dashboard/event_client.h"

#include <fmt/format.h>

#include <boost/asio/ip/tcp.hpp>
#include <utility>

#include "runtime/control/net/addresses.h"

namespace gossamer {

Result<> read_events(const std::string& address, const std::string& token, Duration timeout,
                     const std::function<bool(const ServerEvent&)>& handle) {
  constexpr Duration kConnectTimeout = std::chrono::seconds(5);
  GOSSAMER_TRY_ASSIGN(const control::HostPort endpoint, control::parse_host_port(address));
  GOSSAMER_TRY_ASSIGN(const auto hosts, control::resolve(endpoint.host));
  boost::asio::ip::tcp::iostream stream;
  stream.expires_after(kConnectTimeout);
  stream.connect(boost::asio::ip::tcp::endpoint(hosts.front(), endpoint.port));
  stream << fmt::format("GET /events HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {}\r\n\r\n", address,
                        token)
         << std::flush;
  std::string line;
  int status = 0;
  if (!(stream >> line))
    return fail(Errc::peer_gone, fmt::format("cannot connect to {}: {}", address, stream.error().message()));
  stream >> status;
  while (std::getline(stream, line) && line != "\r") continue;  // skips the header
  if (status != 200) {
    std::getline(stream, line);
    return fail(status == 401 ? Errc::version : Errc::invalid_argument,
                fmt::format("{} rejected the request: {}", address, line));
  }
  for (ServerEvent event; stream.expires_after(timeout), std::getline(stream, line);) {
    if (line.starts_with("event: ")) event.name = line.substr(7);
    if (line.starts_with("data: ")) event.data += (event.data.empty() ? "" : "\n") + line.substr(6);
    if (line.empty() && !handle(std::exchange(event, {}))) break;
  }
  return {};
}

}  // namespace gossamer
