// Instantiates every kernel of kernels/device/ for CUDA. Only the device code of this file is used.
#include <utility>

#include "kernels/cuda/module.h"
#include "kernels/cuda/warp.cuh"

namespace gossamer::cuda {

// A kernel that would take all registers of a thread asks for more blocks per multiprocessor instead.
template <class Kernel>
constexpr unsigned min_blocks() {
  if constexpr (requires { Kernel::kMinBlocks; }) return Kernel::kMinBlocks;
  return 0;
}

template <unsigned kId, class Kernel>
__global__ void __launch_bounds__(kThreadsPerBlock, min_blocks<Kernel>())
    run(const __grid_constant__ Kernel kernel) {
  const std::uint64_t index =
      blockIdx.x * std::uint64_t{kThreadsPerBlock / device::kLanes} + threadIdx.x / device::kLanes;
  if (index >= kernel.warps()) return;
  Warp warp;
  kernel(warp, index);
}

template <unsigned kId>
void instantiate(const void** address) {
  using Work = std::variant_alternative_t<kId / kCodes, device::Work>;
  constexpr auto kCode = static_cast<Code>(kId % kCodes);
  if constexpr (kCode == Code::dither16)
    *address = nullptr;  // part of the kernels for dither8
  else if constexpr (std::is_same_v<Work, device::EncodeWork>)
    *address = reinterpret_cast<const void*>(run<kId, device::Encode<kCode>>);
  else if constexpr (std::is_same_v<Work, device::DecodeWork>)
    *address = reinterpret_cast<const void*>(run<kId, device::Decode<kCode>>);
  else if constexpr (kCode == Code{})
    *address = reinterpret_cast<const void*>(run<kId, Work>);
}

template <unsigned... kIds>
void instantiate(const void** addresses, std::integer_sequence<unsigned, kIds...>) {
  (instantiate<kIds>(addresses + kIds), ...);
}

// Never called. nvcc emits a kernel template only if host code refers to it.
void instantiate_all(const void** addresses) {
  instantiate(addresses, std::make_integer_sequence<unsigned, kKernelIds>());
}

}  // namespace gossamer::cuda
