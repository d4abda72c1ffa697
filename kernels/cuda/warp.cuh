// CUDA implementation of the Warp interface (kernels/device/warp.h).
#pragma once

#include <cstdint>

#include "kernels/device/warp.h"

namespace gossamer::cuda {

class Warp {
 public:
  template <class T>
  struct PerLane {
    T local;
    __device__ T& operator[](unsigned) { return local; }
  };

  __device__ static unsigned lane() { return threadIdx.x % device::kLanes; }
  template <class T>
  __device__ T shuffle(T value, unsigned source) {
    return __shfl_sync(kAll, value, source);
  }

  template <class F>
  __device__ void each(F f) {
    f(lane());
    __syncwarp();
  }
  template <class F>
  __device__ void once(F f) {
    if (lane() == 0) f();
    __syncwarp();
  }
  template <class F>
  __device__ std::uint32_t max(F f) {
    std::uint32_t result = f(lane());
    for (unsigned width = 16; width > 0; width /= 2) {
      const std::uint32_t other = __shfl_xor_sync(kAll, result, width);
      result = other > result ? other : result;
    }
    return result;
  }
  // Butterfly reduction. Addition is commutative, so all lanes get a bitwise identical result.
  template <class F>
  __device__ auto sum(F f) -> decltype(f(0u)) {
    auto total = f(lane());
    for (unsigned width = 16; width > 0; width /= 2) total += __shfl_xor_sync(kAll, total, width);
    return total;
  }
  template <class F>
  __device__ std::uint32_t ballot(F f) {
    return __ballot_sync(kAll, f(lane()));
  }
  template <class T>
  __device__ PerLane<T> shuffle_xor(PerLane<T> values, unsigned mask) {
    return {static_cast<T>(__shfl_xor_sync(kAll, values.local, mask))};
  }
  template <class T>
  __device__ T broadcast(PerLane<T> values, unsigned lane) {
    return __shfl_sync(kAll, values.local, lane);
  }
  template <class F>
  __device__ PerLane<std::uint32_t> exclusive_scan(F f, std::uint32_t* total) {
    const std::uint32_t local = f(lane());
    std::uint32_t inclusive = local;
    for (unsigned width = 1; width < device::kLanes; width *= 2) {
      const std::uint32_t lower = __shfl_up_sync(kAll, inclusive, width);
      if (lane() >= width) inclusive += lower;
    }
    *total = __shfl_sync(kAll, inclusive, device::kLanes - 1);
    return {inclusive - local};
  }

  __device__ static std::uint32_t add(std::uint32_t* p, std::uint32_t n) { return atomicAdd(p, n); }
  __device__ static std::uint64_t add(std::uint64_t* p, std::uint64_t n) {
    return atomicAdd(wide(p), static_cast<unsigned long long>(n));
  }
  __device__ static double add(double* p, double n) { return atomicAdd(p, n); }
  __device__ static void atomic_max(std::uint32_t* p, std::uint32_t n) { atomicMax(p, n); }
  __device__ static void atomic_max(std::uint64_t* p, std::uint64_t n) {
    atomicMax(wide(p), static_cast<unsigned long long>(n));
  }
  __device__ static void atomic_or(std::uint32_t* p, std::uint32_t bits) { atomicOr(p, bits); }

 private:
  static constexpr unsigned kAll = 0xffffffffu;
  __device__ static unsigned long long* wide(std::uint64_t* p) {
    return reinterpret_cast<unsigned long long*>(p);
  }
};

}  // namespace gossamer::cuda
