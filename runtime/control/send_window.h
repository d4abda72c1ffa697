// Counts the bytes that wait for each peer, and knows which peers can be sent to, so that send() can answer
// at once.
//
// An account belongs to one incarnation of a peer.  It is closed when that incarnation ends.  It is opened
// for the next one when returned() reports the return.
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

  // Call when the run is joined, with the incarnation of each rank.
  void open(const std::vector<Incarnation>& incarnations);
  // Refuses messages to this incarnation of a peer and to earlier ones, or to all peers.  The first error is
  // kept.
  void close(PeerId peer, Incarnation incarnation, Error why);
  void close_all(Error why);
  // Accepts messages to a new incarnation, unless that one is already closed.
  void reopen(PeerId peer, Incarnation incarnation);

  // Call take() before a message is queued; it returns the receiving incarnation.  Call give() when it has
  // arrived.
  Result<Incarnation> take(PeerId peer, std::size_t cost);
  void give(PeerId peer, Incarnation incarnation, std::size_t cost);

 private:
  struct Account {
    Incarnation incarnation = 0;
    std::size_t waiting = 0;
    Incarnation ended = 0;  // this incarnation and all earlier ones
    Error why;
  };
  const std::size_t limit_;
  std::mutex mutex_;
  std::optional<Error> closed_;
  std::vector<Account> accounts_;
};

}  // namespace gossamer::control
