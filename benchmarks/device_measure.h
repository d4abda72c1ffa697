// Times each codec and fused pass on a device beside a copy on that device at the same moment.
//
// The time is that of the whole call, including launches and the wait for its end. Each repetition times the
// copy and then the kernel. The ratio is the median over these pairs, with bytes counted as in
// kernels_measure.h.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "base/result.h"
#include "kernels/device/stream.h"
#include "benchmarks/kernels_measure.h"

namespace gossamer {

struct DeviceBench {
  std::vector<std::size_t> elements = {
      25'000'000, 268'435'456};  // a model that fits the L2 cache of none, and one of 1 GiB
  std::size_t repetitions = 9;
  std::string only;  // only rows whose name contains this
  // Called for each row that could not be measured; the others still are. If null, the first failure ends
  // the measurement.
  std::function<void(const std::string& name, std::size_t elements, const Error& why)> failed = {};
};

// Calls `row` after each measurement, with 0 as its `threads` and "device copy" as its limit. Errors: those
// of the device.
Result<> measure_device(DeviceStream& stream, const DeviceBench& bench,
                        const std::function<void(const KernelRow&)>& row);

}  // namespace gossamer
