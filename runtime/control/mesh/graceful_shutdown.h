// The sequence by which a peer leaves the run without being declared dead:
//
//   1. Wait until all sent messages are acknowledged.
//   2. Send the leave message on all connections and to all neighbours, which forward it.
//   3. Wait until each recipient has closed its connection. If a neighbour quits an elastic run at the same
//      time, notify its replacement, which could otherwise find this peer's port closed and report a crash.
#pragma once

#include <functional>

#include "runtime/control/mesh/message_channel.h"

namespace gossamer::control {

class GracefulShutdown {
 public:
  using Callback = std::function<void(Result<>)>;

  GracefulShutdown(boost::asio::io_context& io, const MemberTable& members, PeerConnections& connections,
                   const MessageChannel& messages, Log& log)
      : members_(members), connections_(connections), messages_(messages), log_(log), timer_(io) {}

  // Calls `done` when the sequence completes or times out. REQUIRES: is_graceful(kind).
  void start(wire::Departure::Kind kind, Duration timeout, Callback done);
  // Advances a shutdown in progress. Call after acknowledgements, disconnects and membership changes.
  void progress();
  // Ends a shutdown in progress with `result`.
  void finish(Result<> result);

 private:
  void on_timeout();

  const MemberTable& members_;
  PeerConnections& connections_;
  const MessageChannel& messages_;
  Log& log_;
  Timer timer_;
  wire::Departure::Kind kind_ = wire::Departure::LEFT;
  Callback done_;  // set while a shutdown is in progress
};

}  // namespace gossamer::control
