// Routes each accepted connection by its first bytes, so that one port serves all processes of a host.
//
// These processes all listen on the port (SO_REUSEPORT), and each holds a numbered slot: a Unix socket in the
// abstract namespace. The one that accepts a connection passes the descriptor to the slot that its preamble
// names, or to the first slot if there is no preamble. No process owns the port or copies another's traffic.
#pragma once

#include <boost/asio/posix/stream_descriptor.hpp>

#include "runtime/control/net/connection_preamble.h"
#include "transports/tcp/shared_port.h"

namespace gossamer::control {

// Sets whether a forked child closes `descriptor`. Otherwise a child such as a data loader worker would keep
// a slot taken, and receive a share of the port's connections. Call it with false before closing the
// descriptor. Thread-safe.
void set_close_on_fork(int descriptor, bool closes);

class PortMultiplexer final : public ControlLink::Router {
 public:
  struct Receivers {
    std::function<void(Tcp::socket)> passed;  // a connection that another process has accepted
    std::function<void(std::uint64_t call, Tcp::socket)> called_back;  // a reverse connection; see Dialer
  };

  // `data_port` receives the data connections, and may be null.
  PortMultiplexer(boost::asio::io_context& io, SharedPort* data_port)
      : io_(io), data_port_(data_port), inbox_(io), retry_timer_(io) {}
  ~PortMultiplexer() { stop(); }

  // Takes slot `wanted` of a shared port, or the next free one. Errors: io.
  Result<> take_slot(const Tcp::endpoint& port, std::uint16_t wanted);
  // Returns 0 if the port is not shared.
  std::uint16_t slot() const { return slot_; }

  void start(Identity own, Receivers receivers);
  void stop();

 private:
  Outcome route(Tcp::socket& socket, bool has_preamble) override;
  void pass_on(Tcp::socket socket, std::uint16_t slot, bool expects_answer);
  void accept();
  void receive(FileDescriptor sender);

  boost::asio::io_context& io_;
  SharedPort* const data_port_;
  Identity own_;
  Receivers receivers_;
  Tcp::endpoint port_;
  std::uint16_t slot_ = 0;
  boost::asio::posix::stream_descriptor inbox_;
  Timer retry_timer_;
};

}  // namespace gossamer::control
