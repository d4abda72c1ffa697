// A GPU emulator whose memory is accessible only to its kernels and copies.
//
// Memory comes from the fake CUDA driver, so a direct host access crashes as it would with a real GPU. Work
// is deferred until the stream is synchronized, which exposes missing synchronization.
#pragma once

#include <deque>
#include <functional>
#include <mutex>
#include <vector>

#include "base/check.h"
#include "tests/kernels/emulated_stream.h"
#include "tests/transports/fake_cuda.h"

namespace gossamer::testing {

class GuardedStream final : public DeviceStream {
 public:
  ~GuardedStream() override {
    run_until(~std::uint64_t{0});
    for (std::byte* one : scratch_)
      if (one != nullptr) memory().release(one);
  }

  Result<> finish() override {
    run_until(~std::uint64_t{0});
    return called_;
  }
  // `other` is a GuardedStream, or null for the host, which has no pending work.
  void wait_for_stream(void* other) override {
    if (other != nullptr) static_cast<GuardedStream*>(other)->signal_stream(this);
  }
  void signal_stream(void* other) override {
    if (other == nullptr) return run_until(added_);
    static_cast<GuardedStream*>(other)->add([this, end = added_] { run_until(end); });
  }
  void call(const std::function<Result<>(void* stream)>& functions) override {
    if (called_) called_ = functions(this);
  }
  void launch(const device::Work& work) override {
    run([work] { run_emulated(work); });
  }
  using DeviceStream::run;
  // Enqueues a kernel on behalf of another library.
  void run(std::function<void()> kernel) {
    add([kernel = std::move(kernel)] {
      const fake_cuda::KernelScope access;
      kernel();
    });
  }
  void upload(const void* host, void* device, std::size_t size) override {
    const auto* const from = static_cast<const std::byte*>(host);
    add([bytes = std::vector(from, from + size), device] { move(bytes.data(), device, bytes.size()); });
  }
  void download(const void* device, void* host, std::size_t size) override {
    if (size > 0) std::memset(host, 0xa5, size);
    copy(device, host, size);
  }
  void copy(const void* from, void* to, std::size_t size) override {
    add([=] { move(from, to, size); });
  }
  void clear(void* device, std::size_t size) override {
    add([=] { move(std::vector<std::byte>(size).data(), device, size); });
  }
  Result<std::byte*> allocate(std::size_t size) override { return memory().allocate(size); }
  void release(std::byte* one) override {  // synchronizes, like cudaFree()
    run_until(~std::uint64_t{0});
    memory().release(one);
  }
  Result<std::byte*> scratch(std::size_t size, unsigned slot) override {
    if (scratch_[slot] != nullptr) release(scratch_[slot]);
    GOSSAMER_TRY_ASSIGN(scratch_[slot], allocate(size));
    return scratch_[slot];
  }
  Result<double> seconds_of(const std::function<void()>& work) override {
    work();
    return 1e-9;
  }

 private:
  static DeviceMemory& memory() { return *fake_cuda::device(); }
  static void move(const void* from, void* to, std::size_t size) {
    if (size == 0) return;
    const auto moved = memory().copy(static_cast<const std::byte*>(from), static_cast<std::byte*>(to), size);
    GOSSAMER_CHECK(moved.has_value(), "out-of-bounds device copy");
  }

  // The lock is shared by all streams, because one stream may run another's work.
  static std::unique_lock<std::recursive_mutex> lock() {
    static std::recursive_mutex mutex;
    return std::unique_lock(mutex);
  }

  void add(std::function<void()> work) {
    const auto guard = lock();
    work_.push_back(std::move(work));
    ++added_;
  }
  // Runs queued work in order, up to sequence number `end`.
  void run_until(std::uint64_t end) {
    const auto guard = lock();
    while (!work_.empty() && added_ - work_.size() < end) {
      const auto one = std::move(work_.front());
      work_.pop_front();
      one();
    }
  }

  std::deque<std::function<void()>> work_;
  std::uint64_t added_ = 0;
  std::byte* scratch_[kSlots] = {};
  Result<> called_;
};

}  // namespace gossamer::testing
