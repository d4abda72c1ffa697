// Times each codec and fused pass beside the limit of the memory at the same moment, and beside the functions
// that it replaces.
//
// Machines are noisy. Each repetition therefore measures the limit and then the kernel, and the ratio is the
// median over these pairs. A repetition counts only if no other program used the processors, which its
// processor time shows. If too few repetitions count, the row is marked as busy and has processor time
// divided by the threads.
//
// The limit is a copy past the caches (8 bytes per element), or a read (4 bytes) for passes that hardly
// write. Each byte of input and output counts once.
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
  bool busy = false;   // processor time; see above
  double seconds = 0;  // median
  double best_seconds = 0;
  double bytes = 0;                   // counted
  std::string limit;                  // "copy" or "read"
  double limit_bytes_per_second = 0;  // of that limit, median of the same repetitions
  double ratio = 0;                   // to the limit, median of pairs
  std::string peer;                   // what it is compared with; empty: nothing
  double peer_seconds = 0;
  double gain = 0;  // peer_seconds / seconds

  // Sets what follows from the seconds of the kernel and those of its limit, measured in pairs.
  void set_times(const std::vector<double>& kernel, const std::vector<double>& limits, double limit_bytes);
};

struct KernelBench {
  std::vector<std::size_t> elements = {1'000'000, 25'000'000, 100'000'000};
  std::vector<std::size_t> threads = {1, 2};
  std::size_t repetitions = 9;
  std::string only;                  // only rows whose name contains this
  const Kernels* kernels = nullptr;  // null: the best
  std::string torch = "python3";     // the Python that has torch; empty: without torch
};

// Calls `row` after each measurement, and again for each torch function that does the same. Returns the
// version of torch, or why it was not measured. Errors: internal if torch gets another result.
struct TorchFound {
  std::string version, skipped;
};
Result<TorchFound> measure_kernels(const KernelBench& bench,
                                   const std::function<void(const KernelRow&)>& row);

}  // namespace gossamer
