// Conformance tests for DeviceStream: payloads, results and error messages must match the host exactly. They
// cover all codecs and size classes, unaligned vectors, edge-case values and corrupt payloads.
//
// The cases do not depend on GoogleTest, so tests/gpu/run can take them to any machine.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "kernels/device/stream.h"

namespace gossamer {

struct DeviceCase {
  std::string name;
  // Returns a description of the first mismatch, or an empty string on success.
  std::function<std::string(DeviceStream&)> run;
};

// With a `stride`, each codec is tested on that fraction of the combinations of layout, values and mode.
std::vector<DeviceCase> device_cases(unsigned stride = 1);
// The subset of device_cases() for vector operations and training kernels.
std::vector<DeviceCase> vector_cases();

}  // namespace gossamer
