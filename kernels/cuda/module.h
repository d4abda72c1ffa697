// The interface between the compiled kernels (kernels.cu) and the code that launches them.
#pragma once

#include <cstddef>
#include <string_view>
#include <type_traits>
#include <variant>

#include "kernels/device/work.h"

namespace gossamer::cuda {

inline constexpr unsigned kThreadsPerBlock = 128;

// Whether a type of work has one kernel per Code.
template <class Work>
inline constexpr bool kHasKernelPerCode =
    std::is_same_v<Work, device::EncodeWork> || std::is_same_v<Work, device::DecodeWork>;

// Numbers the kernels. `index` is the position of the work's type in device::Work.
constexpr unsigned kernel_id(std::size_t index, Code code = Code{}) {
  return static_cast<unsigned>(index * kCodes + static_cast<std::size_t>(code));
}
inline constexpr unsigned kKernelIds = kernel_id(std::variant_size_v<device::Work>);

// The mangled name of each kernel starts with this prefix, followed by its ID in decimal.
inline constexpr std::string_view kKernelPrefix = "_ZN8gossamer4cuda3runILj";

// Returns the null-terminated PTX of all kernels. Empty in a build without CUDA.
std::string_view kernel_ptx();
// Returns a fat binary with the machine code of that PTX for several architectures. It may be unaligned.
std::string_view kernel_fatbin();

}  // namespace gossamer::cuda
