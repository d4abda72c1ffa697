// Benchmarks each codec and fused kernel against memory bandwidth and against an unfused baseline.
//
// To cancel noise, each repetition measures memory bandwidth and then the kernel, and the ratio is the median
// over these pairs. A repetition is discarded if its CPU time shows that it was preempted. If too few remain,
// the row is marked as busy and reports CPU time per thread instead of wall time.
//
// The bandwidth limit is a non-temporal copy (8 bytes per element), or a read (4 bytes) for read-bound
// kernels. Each input and output byte counts once.
#pragma once

#include <cstddef>
#include <functional>
#include <string>
#include <vector>

#include "base/result.h"
#include "kernels/implementations.h"

namespace gossamer {

struct KernelRow {
  std::string name;
  std::size_t elements = 0;
  std::size_t threads = 0;
  bool busy = false;   // times are CPU times; see above
  double seconds = 0;  // median
  double best_seconds = 0;
  double bytes = 0;                   // memory traffic per call
  std::string limit;                  // "copy" or "read"
  double limit_bytes_per_second = 0;  // median over the same repetitions
  double ratio = 0;                   // kernel bandwidth / limit, median over pairs
  std::string baseline;               // name of the baseline; empty if there is none
  double baseline_seconds = 0;
  double speedup = 0;  // baseline_seconds / seconds

  // Computes the timing fields from paired kernel and limit times, in seconds.
  void set_times(const std::vector<double>& kernel, const std::vector<double>& limits, double limit_bytes);
};

struct KernelBench {
  std::vector<std::size_t> elements = {1'000'000, 25'000'000, 100'000'000};
  std::vector<std::size_t> threads = {1, 2};
  std::size_t repetitions = 9;
  std::string only;                  // substring filter for row names
  const Kernels* kernels = nullptr;  // null selects the fastest implementation
  std::string torch = "python3";     // Python interpreter with PyTorch; empty skips PyTorch
};

// The PyTorch version, or the reason why PyTorch was skipped.
struct TorchStatus {
  std::string version, skipped;
};
// Calls `row` after each measurement, and again for each equivalent PyTorch operator. Errors: internal if
// PyTorch computes a different result.
Result<TorchStatus> measure_kernels(const KernelBench& bench,
                                    const std::function<void(const KernelRow&)>& row);

}  // namespace gossamer
