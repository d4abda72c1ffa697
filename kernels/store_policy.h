// Chooses between cached and non-temporal stores for payloads that fit in the CPU cache.
//
// Cached stores are faster if the readers of a send buffer share a cache with the writer. Across chiplets or
// sockets they take twice as long, because every line must be reclaimed from its readers. Processes migrate,
// and virtual machines hide their placement, so both kinds are timed regularly. The choice does not affect
// any result.
#pragma once

#include <algorithm>
#include <cstddef>

namespace gossamer {

class StorePolicy {
 public:
  static constexpr std::size_t kMinBytes = std::size_t{128} << 10;  // smaller payloads are always cached

  // The choice for the next payload.
  bool non_temporal() const { return (votes_ > 0) != probing(); }

  // Reports the time per byte of that payload, in any unit.
  void record(double cost) {
    if (probing()) {
      // Non-temporal stores must win clearly, because they also make the reader miss the cache.
      const double ratio = non_temporal() ? cost / previous_cost_ : previous_cost_ / cost;
      votes_ = std::clamp(votes_ + (ratio < 0.8 ? 1 : -1), -2, 3);
    }
    previous_cost_ = cost;
    ++payloads_;
  }

 private:
  bool probing() const { return payloads_ % 32 == 31; }

  unsigned payloads_ = 0;
  int votes_ = 0;  // a saturating counter, so that one preempted payload does not change the choice
  double previous_cost_ = 0;
};

}  // namespace gossamer
