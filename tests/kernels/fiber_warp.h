// The Warp of kernels/device/warp.h for ThreadSanitizer, which sees each lane as a thread. Only for x86-64.
//
// The lanes are fibers that take turns, so a run is deterministic. As in CUDA, only each() and once() order
// memory within a warp, and nothing orders the warps of a launch. Warps whose indices differ by a multiple of
// three share their fibers, so a race between only those is missed. Not thread-safe.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <type_traits>

#include "kernels/device/warp.h"

namespace gossamer::testing {

class FiberWarp {
 public:
  using Kernel = std::function<void(FiberWarp&, std::uint64_t index)>;

  // Runs all lanes of `warps` warps. They follow the caller's earlier accesses, and precede its later ones.
  static void launch(std::uint64_t warps, const Kernel& kernel);

  explicit FiberWarp(unsigned lane) : lane_(lane) {}

  template <class T>
  struct PerLane {
    T local;
    T& operator[](unsigned) { return local; }
  };

  unsigned lane() const { return lane_; }
  template <class T>
  T shuffle(T value, unsigned source) {
    return broadcast(PerLane<T>{value}, source);
  }

  template <class F>
  void each(F f) {
    f(lane_);
    barrier();
  }
  template <class F>
  void once(F f) {
    if (lane_ == 0) f();
    barrier();
  }
  template <class F>
  std::uint32_t max(F f) {
    share<std::uint32_t>(f(lane_));
    return largest();
  }
  template <class F>
  auto sum(F f) -> decltype(f(0u)) {
    share(f(lane_));
    return total_of<decltype(f(0u))>(device::kLanes);
  }
  template <class F>
  std::uint32_t ballot(F f) {
    return sum([&](unsigned lane) { return f(lane) ? 1u << lane : 0u; });
  }
  template <class T>
  PerLane<T> shuffle_xor(PerLane<T> values, unsigned mask) {
    return {broadcast(values, lane_ ^ mask)};
  }
  template <class T>
  T broadcast(PerLane<T> values, unsigned lane) {
    share(values.local);
    return value_of<T>(lane);
  }
  template <class F>
  PerLane<std::uint32_t> exclusive_scan(F f, std::uint32_t* total) {
    share<std::uint32_t>(f(lane_));
    *total = total_of<std::uint32_t>(device::kLanes);
    return {total_of<std::uint32_t>(lane_)};
  }

  // CUDA's atomics order no other memory.
  template <class T>
  static T add(T* p, std::type_identity_t<T> n) {
    return std::atomic_ref(*p).fetch_add(n, std::memory_order_relaxed);
  }
  template <class T>
  static void atomic_max(T* p, std::type_identity_t<T> n) {
    const std::atomic_ref target(*p);
    const T old = target.load(std::memory_order_relaxed);  // no other fiber runs before the store
    target.store(old > n ? old : n, std::memory_order_relaxed);
  }
  static void atomic_or(std::uint32_t* p, std::uint32_t bits) {
    std::atomic_ref(*p).fetch_or(bits, std::memory_order_relaxed);
  }

 private:
  // fiber_warp.cc is not instrumented, so these exchange values as registers would.

  void barrier();
  void wait_for_all_lanes();
  // Returns once all lanes have shared a value, which the functions below then read.
  template <class T>
  void share(T value);
  template <class T>
  T value_of(unsigned lane) const;
  // Adds the values of the first `lanes` lanes in the order of kernels/reduce.h.
  template <class T>
  T total_of(unsigned lanes) const;
  std::uint32_t largest() const;

  const unsigned lane_;
  unsigned phase_ = 0;  // alternates, because a lane may reach a collective before others have left the last
};

}  // namespace gossamer::testing
