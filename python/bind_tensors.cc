// Passes over tensors that are given by address, because importing one through DLPack takes longer than
// reading it. gossamer/_comm/measures.py checks them, and keeps them alive.
#include <bit>

#include "kernels/convert.h"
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

}  // namespace

void bind_tensors(nb::module_& module) {
  module.def("max_magnitude", &max_magnitude_at, "address"_a, "count"_a, "float_type"_a,
             "Returns the largest magnitude, or NaN, in an array in host memory.");
}

}  // namespace gossamer
