// Values that the peers add up while they train. runtime/statistics/async_all_reduce.h delivers the sums.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <string_view>

namespace gossamer {

class Reducible {
 public:
  // Returns the sum of two messages. An empty one must be neutral, and a malformed one must do no harm.
  using Add = std::string (*)(std::string_view first, std::string_view second);

  // Encodes the new values, if any, as a message in pending(). If the peers' steps are `aligned`, it is added
  // to their messages of the same step, and otherwise to their latest ones.
  virtual void publish(std::uint64_t step, bool aligned) = 0;
  // The messages whose sums are outstanding, by step.
  virtual const std::map<std::uint64_t, std::string>& pending() const = 0;
  // Removes the first pending message, and takes the sum of those of the other peers. `training` of all
  // `peers` had not finished; both numbers include this peer. REQUIRES: pending() is not empty.
  virtual void complete(std::string_view others, std::size_t training, std::size_t peers) = 0;
  // Removes the first pending message, whose sum will not arrive. REQUIRES: pending() is not empty.
  virtual void abandon() = 0;

 protected:
  ~Reducible() = default;
};

}  // namespace gossamer
