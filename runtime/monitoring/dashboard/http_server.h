// A small HTTP server for GET requests and server-sent events.
//
// The server calls the Site on a background thread. It stores only the latest data for each event name, so
// slow clients skip intermediate values and memory use stays bounded.
//
// Every request needs a token, also on loopback, which all users of the host and their browsers reach.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

class HttpServer {
 public:
  struct Options {
    std::string address = "127.0.0.1";
    std::uint16_t port = 0;  // 0 selects a free port
    // Every request must include one of these as ?token=... or "Authorization: Bearer ...". None may be
    // empty.
    std::vector<std::string> tokens = {};
  };

  struct Page {
    std::string type;  // MIME type, e.g. "text/html"
    std::string text;
  };

  // Provides the content. Its methods run on the server thread.
  class Site {
   public:
    // Sets the latest data of an event. Unchanged data is not sent again.
    using Publish = std::function<void(std::string_view event, std::string text)>;

    virtual ~Site() = default;
    // `path` excludes the query string. Returning nullopt yields a 404.
    virtual std::optional<Page> page(std::string_view path) = 0;
    // Called while clients are subscribed to /events. Publishes updates and returns the delay until the next
    // call.
    virtual Duration refresh(const Publish& publish) = 0;
  };

  // `site` must outlive the server. Errors: invalid_argument if the address is malformed, address_in_use, io.
  static Result<std::unique_ptr<HttpServer>> start(Options options, Site& site);
  // Refreshes once more and gives subscribers up to one second to receive the final events.
  ~HttpServer();

  std::string address() const;  // host:port
  std::uint16_t port() const;

  // Schedules `work` on the server thread. Thread safe and non-blocking.
  void post(std::function<void()> work);

 private:
  class Impl;
  class Connection;
  explicit HttpServer(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
