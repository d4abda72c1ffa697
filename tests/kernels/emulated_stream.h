// GPU emulator that runs the kernels in kernels/device/ on the host, looping over the lanes of each warp.
//
// Device memory is heap-allocated, so sanitizers check every access. To expose bugs, new memory and per-lane
// variables are filled with garbage, and downloads complete only in finish().
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <type_traits>
#include <vector>

#include "base/check.h"
#include "kernels/device/stream.h"

namespace gossamer {

class EmulatedWarp {
 public:
  template <class T>
  struct PerLane {
    static_assert(std::is_trivially_copyable_v<T>);
    PerLane() { std::memset(static_cast<void*>(&all), 0xa5, sizeof all); }
    std::array<T, device::kLanes> all;
    T& operator[](unsigned lane) { return all[lane]; }
  };

  template <class F>
  void each(F f) {
    const unsigned order = next_order();
    for (unsigned i = 0; i < device::kLanes; ++i) f(i ^ order);
  }
  template <class F>
  void once(F f) {
    f();
  }
  template <class F>
  std::uint32_t max(F f) {
    std::uint32_t result = 0;
    each([&](unsigned lane) { result = std::max<std::uint32_t>(result, f(lane)); });
    return result;
  }
  template <class F>
  auto sum(F f) -> decltype(f(0u)) {
    decltype(f(0u)) lanes[device::kLanes];
    each([&](unsigned lane) { lanes[lane] = f(lane); });
    for (unsigned width = 16; width > 0; width /= 2)
      for (unsigned lane = 0; lane < width; ++lane) lanes[lane] += lanes[lane + width];
    return lanes[0];
  }
  template <class F>
  std::uint32_t ballot(F f) {
    std::uint32_t bits = 0;
    each([&](unsigned lane) { bits |= std::uint32_t{f(lane)} << lane; });
    return bits;
  }
  template <class T>
  PerLane<T> shuffle_xor(PerLane<T> values, unsigned mask) {
    PerLane<T> others;
    for (unsigned lane = 0; lane < device::kLanes; ++lane) others[lane] = values[lane ^ mask];
    return others;
  }
  template <class T>
  T broadcast(PerLane<T> values, unsigned lane) {
    return values[lane];
  }
  template <class F>
  PerLane<std::uint32_t> exclusive_scan(F f, std::uint32_t* total) {
    PerLane<std::uint32_t> local, lower;
    each([&](unsigned lane) { local[lane] = f(lane); });
    *total = 0;
    for (unsigned lane = 0; lane < device::kLanes; ++lane) {
      lower[lane] = *total;
      *total += local[lane];
    }
    return lower;
  }

  template <class T>
  static T add(T* p, T n) {
    const T old = *p;
    *p += n;
    return old;
  }
  template <class T>
  static void atomic_max(T* p, T n) {
    *p = std::max(*p, n);
  }
  static void atomic_or(std::uint32_t* p, std::uint32_t bits) { *p |= bits; }

 private:
  // Lane order between barriers is unspecified, so vary it on every call.
  unsigned next_order() { return order_ = (order_ + 13) % device::kLanes; }
  unsigned order_ = 0;
};

// Runs a work item synchronously.
void run_emulated(const device::Work& work);

class EmulatedStream final : public DeviceStream {
 public:
  ~EmulatedStream() override {
    for (std::byte* one : scratch_) std::free(one);
  }

  Result<> finish() override {
    for (const Download& one : downloads_) std::memcpy(one.to, one.bytes.data(), one.bytes.size());
    downloads_.clear();
    return {};
  }
  void wait_for_stream(void*) override {}  // work runs synchronously
  void signal_stream(void*) override {}
  void call(const std::function<Result<>(void* stream)>& functions) override {
    GOSSAMER_CHECK(functions(this).has_value(), "the library call failed");
  }
  void launch(const device::Work& work) override { run_emulated(work); }
  void upload(const void* host, void* device, std::size_t size) override { copy(host, device, size); }
  void download(const void* device, void* host, std::size_t size) override {
    if (size == 0) return;
    const auto* const from = static_cast<const std::byte*>(device);
    downloads_.push_back({host, {from, from + size}});
    std::memset(host, 0xa5, size);
  }
  void copy(const void* from, void* to, std::size_t size) override {
    if (size > 0) std::memcpy(to, from, size);
  }
  void clear(void* device, std::size_t size) override {
    if (size > 0) std::memset(device, 0, size);
  }
  Result<std::byte*> allocate(std::size_t size) override {
    void* const memory = std::aligned_alloc(256, (size + 256) / 256 * 256);
    std::memset(memory, 0xa5, (size + 256) / 256 * 256);
    return static_cast<std::byte*>(memory);
  }
  void release(std::byte* memory) override { std::free(memory); }
  // Allocates a fresh buffer on every call, which exposes overruns and reliance on earlier contents.
  Result<std::byte*> scratch(std::size_t size, unsigned slot) override {
    std::free(scratch_[slot]);
    GOSSAMER_TRY_ASSIGN(scratch_[slot], allocate(size));
    return scratch_[slot];
  }
  Result<double> seconds_of(const std::function<void()>& work) override {
    const auto begin = std::chrono::steady_clock::now();
    work();
    GOSSAMER_TRY(finish());
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
  }

 private:
  struct Download {
    void* to;
    std::vector<std::byte> bytes;
  };
  std::vector<Download> downloads_;
  std::byte* scratch_[kSlots] = {};
};

}  // namespace gossamer
