// Passes over many tensors at once. They are given by address, because importing one through DLPack takes
// longer than reading it. gossamer/_comm/measures.py checks them, and keeps them alive.
#include <bit>

#include "kernels/convert.h"
#include "kernels/device/convert_kernels.h"
#include "python/binding.h"

namespace gossamer {
namespace {

float max_magnitude_at(std::uintptr_t address, std::size_t count, std::uint8_t type) {
  const VectorSegment segment{reinterpret_cast<void*>(address), 0, count, FloatType{type}};
  const VectorView view(std::span(&segment, 1));
  std::uint32_t bits = 0;
  Stream host;
  update_max_magnitudes(host, {&view, 1}, &bits);
  return std::bit_cast<float>(bits);
}

// The address and type of an array, and the first position, the stride and the size of its sample.
using StridedSample =
    std::tuple<std::uintptr_t, std::uint8_t, std::tuple<std::size_t, std::size_t, std::size_t>>;

nb::bytearray read_strided(const std::vector<StridedSample>& samples) {
  std::vector<float> values;
  for (const auto& [address, type, positions] : samples) {
    const auto [first, stride, count] = positions;
    const auto* const data = reinterpret_cast<const void*>(address);
    for (std::size_t i = 0; i < count; ++i)
      values.push_back(device::load_as_float(data, FloatType{type}, first + i * stride));
  }
  return nb::bytearray(values.data(), values.size() * sizeof(float));
}

}  // namespace

void bind_tensors(nb::module_& module) {
  module.def("max_magnitude", &max_magnitude_at, "address"_a, "count"_a, "float_type"_a,
             "Returns the largest magnitude, or NaN, in an array in host memory.");
  module.def("read_strided", &read_strided, "samples"_a,
             "Takes the address, float type and sample positions of host arrays. Returns float32 values.");
}

}  // namespace gossamer
