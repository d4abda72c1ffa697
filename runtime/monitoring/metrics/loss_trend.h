// Tells a training loss that has risen from one that is merely noisy. Not thread-safe.
#pragma once

#include <string>
#include <vector>

namespace gossamer {

class LossTrend {
 public:
  // Call with the mean loss of each interval. NaN stands for an interval without one.
  void add(double loss);

  // Returns a warning if the loss has stayed far above its first value at the end of the run, and an empty
  // string otherwise. A script needs a larger rise, because only its author knows what it logs.
  std::string divergence_warning(bool is_script) const;

 private:
  std::vector<double> losses_;
};

}  // namespace gossamer
