#include "kernels/samples.h"

#include "kernels/device/stream.h"

namespace gossamer {

void read_samples(Stream& stream, std::span<const device::SampledArray> arrays, std::span<float> result) {
  if (stream.kind() == MemoryKind::host) {
    for (const device::SampledArray& array : arrays) array.read(0, 1, result.data());
  } else if (!result.empty()) {
    static_cast<DeviceStream&>(stream).launch(
        device::ReadSamples{arrays.data(), arrays.size(), result.data()});
  }
}

}  // namespace gossamer
