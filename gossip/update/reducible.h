// The interface of statistics that the peers sum in the background, while they train.
//
// An implementation encodes its values of a step as a message, and keeps that message until the sum of the
// other peers' messages arrives, usually a few steps later. It does no I/O: an AsyncAllReduce
// (runtime/coordination/statistics/async_all_reduce.h) calls these methods, on the training thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <string_view>

namespace gossamer {

// A peer's own messages that await those of the others, by step.
using PendingMessages = std::map<std::uint64_t, std::string>;

class Reducible {
 public:
  // Returns the sum of two messages. An empty one must be neutral, and a malformed one must do no harm.
  using Add = std::string (*)(std::string_view first, std::string_view second);

  // Encodes the values since the previous call, if any, as a message in pending(). `aligned` is true in a
  // synchronous run, where the message is added to the other peers' messages of the same step. Otherwise, it
  // is added to their latest ones.
  virtual void publish(std::uint64_t step, bool aligned) = 0;
  // The messages whose sums are outstanding, by step.
  virtual const PendingMessages& pending() const = 0;
  // Removes the oldest pending message. `others` is the sum of the other peers' messages for it. The run has
  // `peers` members, of which `training` had not finished; both numbers include this peer.
  // REQUIRES: pending() is not empty.
  virtual void complete(std::string_view others, std::size_t training, std::size_t peers) = 0;
  // Removes the oldest pending message, whose sum will not arrive. REQUIRES: pending() is not empty.
  virtual void abandon() = 0;

 protected:
  ~Reducible() = default;
};

}  // namespace gossamer
