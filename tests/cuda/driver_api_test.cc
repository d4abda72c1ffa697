// Compares base/cuda_driver.h with the toolkit's header, and checks the compiled kernels.
#include <gtest/gtest.h>

#include <type_traits>

#include "base/cuda_driver.h"
#include "kernels/cuda/module.h"

#if __has_include(<cuda.h>)
#include <cuda.h>
#endif

namespace gossamer::cuda::driver_api_test {
namespace {

#ifdef CUDA_VERSION
// Whether two functions have the same calling convention.
template <class A, class B>
constexpr bool kSameAbi = false;
template <class... A, class... B>
constexpr bool kSameAbi<Status(A...), CUresult(B...)> = ((sizeof(A) == sizeof(B) &&
                                                          std::is_scalar_v<B>)&&...);

#define GOSSAMER_COMPARE(name, parameters) static_assert(kSameAbi<Status parameters, decltype(::name)>);
GOSSAMER_CUDA_FUNCTIONS(GOSSAMER_COMPARE)

static_assert(kOutOfMemory == CUDA_ERROR_OUT_OF_MEMORY && kNotReady == CUDA_ERROR_NOT_READY);
static_assert(kStreamNonBlocking == CU_STREAM_NON_BLOCKING && kEventDisableTiming == CU_EVENT_DISABLE_TIMING);
static_assert(kEventBlockingSync == CU_EVENT_BLOCKING_SYNC);
static_assert(kCapabilityMajor == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR);
static_assert(kCapabilityMinor == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR);
static_assert(kWritesOrdering == CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING);
static_assert(kRelaxedCapture == CU_STREAM_CAPTURE_MODE_RELAXED);
static_assert(kSyncMemops == CU_POINTER_ATTRIBUTE_SYNC_MEMOPS);
static_assert(kOrderedForOwner == CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER);
static_assert(kFlushCurrentContext == CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX);
static_assert(kFlushToOwner == CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER);
#endif

// Returns the PTX of one kernel, or an empty string.
std::string_view kernel_text(unsigned id) {
  const std::string_view ptx = kernel_ptx();
  const std::size_t begin = ptx.find(".entry " + std::string(kKernelPrefix) + std::to_string(id) + "E");
  return begin == ptx.npos ? "" : ptx.substr(begin, ptx.find(".entry ", begin + 1) - begin);
}

TEST(CudaPtx, HasKernelForEveryWorkType) {
  for (std::size_t index = 0; index < std::variant_size_v<device::Work>; ++index)
    EXPECT_FALSE(kernel_text(kernel_id(index)).empty()) << index;
}

TEST(CudaPtx, ConvertsToFp16InHardware) {
  const unsigned id = kernel_id(device::Work(device::EncodeWork()).index(), Code::f16);
  EXPECT_NE(kernel_text(id).find("cvt.rn.f16.f32"), std::string_view::npos);
}

TEST(CudaPtx, IsAlsoAssembled) {
  EXPECT_TRUE(kernel_fatbin().starts_with("\x50\xed\x55\xba"));  // the magic number of a fat binary
}

TEST(CudaPtx, DecodersUse128BitStores) {
  const std::size_t index = device::Work(device::DecodeWork()).index();
  EXPECT_NE(kernel_text(kernel_id(device::Work(device::Mix()).index())).find("st.global.wb.v4"),
            std::string_view::npos);
  for (std::size_t code = 0; code < static_cast<std::size_t>(Code::dither16); ++code)
    EXPECT_NE(kernel_text(kernel_id(index, static_cast<Code>(code))).find("st.global.wb.v4"),
              std::string_view::npos)
        << code;
}

}  // namespace
}  // namespace gossamer::cuda::driver_api_test
