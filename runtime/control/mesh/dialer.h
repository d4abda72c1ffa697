// Opens the connections to other members of the run, for the control plane and the TCP backend.
//
// A member behind NAT or a firewall cannot accept connections. In that case, or if its address does not
// respond, the Dialer requests a reverse connection: it sends a "call" (wire::Call) over connections that
// already exist, and the member connects to this peer. Only the TCP handshake is reversed; this peer is still
// the client of TLS and of everything above it. If the member's address has changed, the source of the
// reverse connection reveals the new one.
//
// Use it only on the control thread.
#pragma once

#include <deque>
#include <map>

#include "runtime/control/mesh/member_table.h"
#include "runtime/control/net/connection_preamble.h"
#include "runtime/control/net/listener.h"

namespace gossamer::control {

class Dialer {
 public:
  using SendCall = std::function<void(const wire::Call&)>;
  // Whether a connection from the member is open.
  using HasInbound = std::function<bool(PeerId)>;

  Dialer(boost::asio::io_context& io, const Key& key, MemberTable& members, Listener& listener, Log& log,
         SendCall send_call, HasInbound has_inbound)
      : io_(io),
        key_(key),
        members_(members),
        listener_(listener),
        log_(log),
        send_call_(std::move(send_call)),
        has_inbound_(std::move(has_inbound)) {}

  // Calls `done` once, and never from within this call. connection_refused means that the process is gone.
  void dial(PeerId rank, Duration timeout, ConnectCallback done);
  // Like dial(), but first tries the member's address on the network for models.
  void dial(const SharedPort::Request& request, ConnectCallback done);

  // Opens the connection that another member has asked for. Ignores invalid and repeated calls.
  void on_call(const wire::Call& call);
  // Completes the dial() that has sent the call with this number.
  void on_called_back(std::uint64_t call, Tcp::socket socket);

 private:
  struct Attempt {
    PeerId rank = 0;
    std::uint64_t instance = 0;
    Instant deadline;
    ConnectCallback done;
    Timer timer;
    std::shared_ptr<Connector> direct = {};
    bool refused = false;
  };

  Identity identity(PeerId rank) const { return {key_.secret, members_[rank].instance()}; }
  Connector::Request route_to(PeerId rank, Duration timeout) const;
  void on_direct_result(std::uint64_t number, boost::system::error_code error, SocketPtr socket);
  void call_after(std::uint64_t number, Duration delay);
  void finish(std::uint64_t number, boost::system::error_code error, SocketPtr socket);
  void learn_address(PeerId rank, const Tcp::socket& from_member);

  boost::asio::io_context& io_;
  const Key& key_;
  MemberTable& members_;
  Listener& listener_;
  Log& log_;
  const SendCall send_call_;
  const HasInbound has_inbound_;
  std::map<std::uint64_t, Attempt> attempts_;  // by the number of their call
  std::deque<std::uint64_t> answered_;         // the latest calls from other members
  std::map<PeerId, Instant> avoided_until_;    // the members whose network for models has failed
};

}  // namespace gossamer::control
