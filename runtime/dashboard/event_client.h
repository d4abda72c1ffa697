// Reads the events of an HttpServer, as a browser does.
//
// Belongs to one thread.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

class EventClient {
 public:
  struct Event {
    std::string name, data;
  };

  // `address` is host:port.  Errors: peer_gone if no server answers within the deadline; version if the
  // server wants another token; invalid_argument if it refuses otherwise.
  static Result<EventClient> open(const std::string& address, const std::string& token, Duration deadline);
  EventClient(EventClient&&) noexcept;
  ~EventClient();

  // The next event; empty if none has come by the deadline.  Errors: peer_gone when the server has ended.
  Result<std::optional<Event>> next(Duration deadline);

 private:
  class Impl;
  explicit EventClient(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
