// Accepts connections on the control port and holds them until their first frame arrives.
//
// Such pending connections are limited in number and lifetime, so that clients which connect and send
// nothing cannot lock peers out.
#pragma once

#include <deque>
#include <utility>
#include <vector>

#include "runtime/control/net/addresses.h"
#include "runtime/control/net/link_pool.h"
#include "runtime/control/net/port_multiplexer.h"

namespace gossamer::control {

class Listener final : private ControlLink::Handler {
 public:
  class Observer {
   public:
    // Must give the link a new handler, close it, or pass it to defer().
    virtual void on_first_frame(ControlLink& link, const wire::Frame& frame) = 0;
    virtual void on_key_mismatch(const ControlLink& link) = 0;

   protected:
    ~Observer() = default;
  };

  Listener(boost::asio::io_context& io, std::size_t peers, PortMultiplexer& multiplexer, LinkPool& links,
           RateLimitedWarnings& warnings, Observer& observer);
  ~Listener() { close(); }

  // With a `slot`, shares the port, and takes that slot or the next free one.
  // May be called again after a failure. Errors: address_in_use, io.
  Result<> bind(const Tcp::endpoint& endpoint, bool dual_stack, std::uint16_t slot);
  std::uint16_t slot() const { return multiplexer_.slot(); }
  const Tcp::endpoint& endpoint() const { return endpoint_; }

  void start() { accept(); }
  // Treats a connected socket like one that was accepted here.
  void add(Tcp::socket socket);
  // Rejects pending connections that have timed out. Call periodically.
  void tick();
  void stop();

  // Pauses a connection whose first frame cannot be handled yet. replay_deferred() delivers it again.
  void defer(ControlLink& link, const wire::Frame& frame);
  void replay_deferred();

 private:
  struct Accepted {
    std::weak_ptr<ControlLink> link;
    Instant time;
  };

  void on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) override;
  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  void accept();
  void close();
  bool is_pending(const LinkPtr& link) const;
  bool drop_one_beyond(std::size_t limit);

  const std::size_t peers_;
  PortMultiplexer& multiplexer_;
  LinkPool& links_;
  RateLimitedWarnings& warnings_;
  Observer& observer_;
  Tcp::acceptor acceptor_;
  Tcp::endpoint endpoint_;
  Timer retry_timer_;
  std::deque<Accepted> recent_;  // oldest first; includes all pending connections
  std::vector<std::pair<LinkPtr, wire::Frame>> deferred_;
};

}  // namespace gossamer::control
