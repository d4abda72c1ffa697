// Finds out whether a joining peer accepts connections, before it is admitted.
//
// The result becomes part of the roster, so that all peers avoid the same links.
#pragma once

#include "runtime/control/control.h"
#include "runtime/control/net/connection_preamble.h"

namespace gossamer::control {

class PortCheck final : private ControlLink::Handler {
 public:
  // Receives the request with its `port_state` set, and must give the link a new handler or close it.
  using Callback = std::function<void(ControlLink&, const wire::Frame&)>;

  PortCheck(boost::asio::io_context& io, const ControlOptions& options, LinkPool& links, Log& log,
            Callback done)
      : io_(io), options_(options), links_(links), log_(log), done_(std::move(done)) {}

  // `own` is this peer's request.
  static bool is_needed(const ControlLink& link, const wire::Join& join, const wire::Join& own);
  // `started` says whether the run is in progress.
  void start(ControlLink& link, const wire::Frame& request, bool started);

 private:
  void on_malformed(ControlLink& link, const std::string& reason) override;

  bool is_waiting(const LinkPtr& link) const { return links_.handler(link) == this && !link->finishing(); }
  void check(const LinkPtr& client, const wire::Frame& request, int attempt);
  void report_closed(const wire::Join& join, const Connector::Request& route, const std::string& cause);
  void keep_waiting(const LinkPtr& link, bool started);

  boost::asio::io_context& io_;
  const ControlOptions& options_;
  LinkPool& links_;
  Log& log_;
  const Callback done_;
};

}  // namespace gossamer::control
