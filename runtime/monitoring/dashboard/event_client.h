// A blocking client for the server-sent events of an HttpServer. Not thread safe.
#pragma once

#include <functional>
#include <string>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

struct ServerEvent {
  std::string name;
  std::string data;
};

// Connects to `address` (host:port) and passes each event to `handle`, until that returns false, the server
// closes the connection, or it is silent for `timeout`. Errors: peer_gone if the server does not respond;
// version if the token is wrong; invalid_argument for other HTTP errors.
Result<> read_events(const std::string& address, const std::string& token, Duration timeout,
                     const std::function<bool(const ServerEvent&)>& handle);

}  // namespace gossamer
