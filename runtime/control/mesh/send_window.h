// Tracks the queued bytes and the liveness of each peer, so that send() need not wait for the control thread.
//
// A window belongs to one incarnation. It closes when that incarnation dies or leaves, and reopens when
// Control::rejoined() reports the next one.
//
// Thread safe.
#pragma once

#include <cstddef>
#include <mutex>
#include <optional>
#include <vector>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer::control {

class SendWindow {
 public:
  explicit SendWindow(std::size_t limit) : limit_(limit) {}

  // Call after the rendezvous, with the incarnation of each rank.
  void open(const std::vector<Incarnation>& incarnations);
  // Rejects further messages to a peer up to `incarnation`, or to all peers. The first error is kept.
  void close(PeerId peer, Incarnation incarnation, Error reason);
  void close_all(Error reason);
  // Accepts messages to a new incarnation, unless that one is already closed.
  void reopen(PeerId peer, Incarnation incarnation);

  // Call acquire() before queuing a message; it returns the receiver's incarnation. Call release() once the
  // message is acknowledged.
  Result<Incarnation> acquire(PeerId peer, std::size_t cost);
  void release(PeerId peer, Incarnation incarnation, std::size_t cost);

 private:
  struct PeerWindow {
    Incarnation incarnation = 0;
    std::size_t queued_bytes = 0;
    Incarnation closed_through = 0;  // incarnations up to this one are closed
    Error reason;
  };
  const std::size_t limit_;
  std::mutex mutex_;
  std::optional<Error> closed_;
  std::vector<PeerWindow> windows_;
};

}  // namespace gossamer::control
