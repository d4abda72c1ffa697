// Benchmarks each codec and fused kernel on a device, relative to a device-to-device copy.
//
// Times include kernel launches and synchronization.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "base/result.h"
#include "benchmarks/codec_cases.h"
#include "kernels/device/stream.h"

namespace gossamer {

struct DeviceBench {
  std::vector<std::size_t> elements = {25'000'000, 268'435'456};  // larger than an L2 cache, and 1 GiB
  std::size_t repetitions = 9;
  std::string only;  // substring filter for row names
  // Called for each row that fails. If null, the first failure aborts the benchmark.
  std::function<void(const std::string& name, std::size_t elements, const Error& cause)> failed = {};
};

// Calls `row` after each measurement. Errors: any device error.
Result<> measure_device(DeviceStream& stream, const DeviceBench& bench,
                        const std::function<void(const KernelRow&)>& row);

}  // namespace gossamer
