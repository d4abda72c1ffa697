// Measures torch's operators with the vector and the number of threads of the kernels. torch runs in another
// process, so the build does not depend on it.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer::bench {

struct TorchRun {
  std::string python = "python3";
  std::span<const float> x;
  std::size_t kept = 0;  // elements that torch.topk returns
  std::size_t threads = 1;
  std::size_t repetitions = 3;
};

struct TorchTime {
  std::string row;  // of `bench kernels`, which does the same
  std::string what;
  double seconds = 0;  // median
};

struct TorchTimes {
  std::string version;
  std::vector<TorchTime> times;
  float least_kept = 0;  // the smallest magnitude that torch.topk returns
};

// Errors: unsupported, with the remedy, if there is no such Python or it has no torch; io; timed_out.
Result<TorchTimes> measure_torch(const TorchRun& run);

}  // namespace gossamer::bench
