// Lets slow builds and machines extend the timeouts of the tests.
#pragma once

#include <algorithm>
#include <cstdlib>

namespace gossamer {

// $TEST_TIMEOUT_SCALE, which tests/run sets for sanitizers and tests/vm for the emulated machine.
inline const int kTimeoutScale = [] {
  const char* factor = std::getenv("TEST_TIMEOUT_SCALE");
  return factor ? std::max(1, std::atoi(factor)) : 1;
}();

}  // namespace gossamer
