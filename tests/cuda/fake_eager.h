// The hooks of the fake CUDA driver for the libraries in pytorch/, whose work cannot be deferred.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "tests/cuda/ptx.h"

namespace gossamer::testing::fake_cuda {

extern "C" {
// Makes all streams of the process eager; see fake_driver.cc. Call it before any other function.
void fake_cuda_run_eagerly();
// Returns the address at which the CPU can access device or host memory.
std::byte* fake_cuda_bytes(const void* address);
// Returns the GPU that holds an address, kPinned or kPageable.
int fake_cuda_location(const void* address);
// Records an operation that the caller performs through fake_cuda_bytes(). `name` must stay valid.
void fake_cuda_record(void* stream, const char* name, const std::vector<ptx::Access>& accesses);
// Tells whether the calling thread's next calls of the driver are PyTorch's.
void fake_cuda_set_in_pytorch(bool is_inside);
// Report that PyTorch's allocator has got a block back, and that it may reuse it. After record_stream(), it
// queries events in between.
void fake_cuda_begin_release();
void fake_cuda_end_release(const ptx::Access& block);
// Enqueues a kernel that takes this long, without using the CPU.
void fake_cuda_occupy(void* stream, double seconds);
// Returns the CPU seconds of the calling thread, except those between these two calls, which may be nested.
double fake_cuda_host_seconds();
void fake_cuda_begin_emulation();
void fake_cuda_end_emulation();
// Reports how often each kernel was launched.
void fake_cuda_launches(void (*report)(const char* kernel, std::uint64_t launches));
}

// During the lifetime of this object, the thread does what a GPU would do.
struct EmulationScope {
  EmulationScope() { fake_cuda_begin_emulation(); }
  ~EmulationScope() { fake_cuda_end_emulation(); }
};

inline constexpr int kPinned = -1, kPageable = -2;

inline ptx::Access access_to(const void* data, std::size_t size, bool write) {
  const auto begin = reinterpret_cast<std::uint64_t>(data);
  return {begin, begin + size, write};
}

}  // namespace gossamer::testing::fake_cuda
