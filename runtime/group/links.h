// What is known about the links between peers.
#pragma once

#include <limits>

#include "base/ids.h"

namespace gossamer {

// One direction of the link between two peers.
struct ProbedLink {
  PeerId from = 0;
  PeerId to = 0;
  double latency = 0;           // seconds; half of the round-trip time
  double throughput = 0;        // bytes per second; may be infinite
  bool is_lower_bound = false;  // see LinkEstimate
};

struct LinkEstimate {
  double latency = 0;                                           // seconds; half of the round-trip time
  double throughput = std::numeric_limits<double>::infinity();  // bytes per second
  // The largest probe was too short to fill the link, whose throughput may therefore be higher.
  bool is_lower_bound = false;
};

}  // namespace gossamer
