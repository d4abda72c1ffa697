// Shows something to browsers: answers GET requests, and sends events to pages that stay open (server-sent
// events).
//
// The server has a thread of its own, on which it calls the Site.  It keeps one text for each kind of event:
// a page that reads slowly misses old ones and gets the newest.  So slow pages and many pages take no more
// memory.
//
// A server without a token is for loopback addresses.  It answers only if the browser asked for a loopback
// host, because another site's name may lead to this machine, too, and that site's scripts could read the
// answer.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

class HttpServer {
 public:
  struct Options {
    std::string address = "127.0.0.1";
    std::uint16_t port = 0;  // 0: any free one
    // If it is not empty, each request needs it, as /?token=... or as "Authorization: Bearer ...".
    std::string token = {};
  };

  struct Page {
    std::string type;  // "text/html"
    std::string text;
  };

  // What the server shows.  Called on its thread.
  class Site {
   public:
    // The newest text of this kind of event.  The same text again is no event.
    using Tell = std::function<void(std::string_view event, std::string text)>;

    virtual ~Site() = default;
    // `path` has no query.  Empty: there is no such page.
    virtual std::optional<Page> page(std::string_view path) = 0;
    // A page is open at /events: tells what is new, and returns when to ask again.
    virtual Duration refresh(const Tell& tell) = 0;
  };

  // Errors: invalid_argument for an address that is none, or that others can reach without a token.
  static Result<> check(const Options& options);

  // `site` outlives the server.  Errors: those of check(), address_in_use, io.
  static Result<std::unique_ptr<HttpServer>> start(Options options, Site& site);
  // Asks the Site for news once more, and gives open pages a second to get them.
  ~HttpServer();

  std::string address() const;  // host:port
  std::uint16_t port() const;

  // Runs `work` on the server's thread.  Any thread may call it; it does not wait.
  void post(std::function<void()> work);

 private:
  class Impl;
  class Connection;
  explicit HttpServer(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
