// Owns all control connections of a peer and routes the events of each to its current handler.
//
// A connection changes handlers as it progresses, for example from the Listener to the
// RendezvousCoordinator to PeerConnections. Frames are sanitized (printable.h) before a handler sees them.
#pragma once

#include <boost/asio/io_context.hpp>
#include <map>
#include <memory>
#include <string>

#include "runtime/control/key.h"
#include "runtime/control/net/link.h"
#include "runtime/control/net/warnings.h"

namespace gossamer::control {

using Tcp = boost::asio::ip::tcp;
using Timer = boost::asio::steady_timer;
using Instant = Timer::time_point;

inline Instant steady_now() { return Timer::clock_type::now(); }

// Sends a Rejection and closes the connection, without logging.
void send_rejection(ControlLink& link, wire::Rejection::Code code, const std::string& reason);

class LinkPool final : private ControlLink::Handler {
 public:
  LinkPool(const Key& key, RateLimitedWarnings& warnings, ControlLink::Router* router = nullptr);

  // Wraps a connected socket and starts it. With a null `handler`, the link's events are ignored.
  LinkPtr add(Tcp::socket socket, ControlLink::Direction direction, ControlLink::Handler* handler,
              std::size_t body_limit = kBodyLimit);
  void set_handler(const LinkPtr& link, ControlLink::Handler* handler);
  // Returns null if the link has closed.
  ControlLink::Handler* handler(const LinkPtr& link) const;
  std::size_t size() const { return links_.size(); }

  // Like send_rejection(), but also logs a warning.
  void reject(ControlLink& link, wire::Rejection::Code code, const std::string& reason);

  // Closes one or all connections immediately, without notifying their handlers.
  void abort(const LinkPtr& link);
  void abort_all();

 private:
  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;
  void on_idle(ControlLink& link) override;

  const std::unique_ptr<Tls> tls_;  // null without a key
  RateLimitedWarnings& warnings_;
  ControlLink::Router* const router_;
  std::map<LinkPtr, ControlLink::Handler*> links_;
};

}  // namespace gossamer::control
