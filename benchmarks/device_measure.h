// Benchmarks each codec and fused kernel on a device, relative to a device-to-device copy.
//
// Times include kernel launches and synchronization.
#pragma once

#include <functional>
#include <string>

#include "base/result.h"
#include "benchmarks/codec_cases.h"
#include "kernels/device/stream.h"

namespace gossamer {

struct DeviceBench {
  std::size_t elements = 0;  // of each vector
  std::size_t repetitions = 9;
  std::string only;  // substring filter for row names
};

// Calls `row` after each measurement. Errors: any device error.
Result<> measure_device(DeviceStream& stream, const DeviceBench& bench,
                        const std::function<void(const KernelRow&)>& row);

}  // namespace gossamer
