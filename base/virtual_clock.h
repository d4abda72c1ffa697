// Sleeping in the time of a Clock, which need not be real time.
#pragma once

#include <thread>

#include "base/clock.h"

namespace gossamer {

// The clock of a simulated process. Its time passes only while that process yields to the simulator.
class VirtualClock : public Clock {
 public:
  // Blocks the calling process for `length` of virtual time.
  virtual void sleep(Duration length) const = 0;
};

// Blocks until `length` has passed on `clock`.
inline void sleep_for(const Clock& clock, Duration length) {
  if (const auto* const simulated = dynamic_cast<const VirtualClock*>(&clock))
    simulated->sleep(length);
  else
    std::this_thread::sleep_for(length);
}

}  // namespace gossamer
