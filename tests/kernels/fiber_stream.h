// A synchronous DeviceStream in host memory, which runs the source of the kernels on a FiberWarp.
#pragma once

#include <cstring>
#include <map>
#include <new>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "kernels/device/stream.h"

namespace gossamer::testing {

class FiberStream final : public DeviceStream {
 public:
  ~FiberStream() override {
    while (!allocations_.empty()) release(*allocations_.begin());
  }

  void launch(const device::Work& work) override;
  // The indices in device::Work of everything that has been launched.
  const std::set<std::size_t>& launched() const { return launched_; }

  Result<> finish() override {
    const auto diagnoses = std::exchange(diagnoses_, {});
    const device::Status flags = std::exchange(flags_, {});
    if (flags.rejected == 0 && flags.non_finite == 0) return {};
    for (const auto& diagnose : diagnoses) GOSSAMER_TRY(diagnose());
    return fail(Errc::diverged, "a kernel has flagged an error");
  }
  device::Status* defer(std::function<Result<>()> diagnose) override {
    diagnoses_.push_back(std::move(diagnose));
    return &flags_;
  }

  void upload(const void* host, void* device, std::size_t size) override { copy(host, device, size); }
  void download(const void* device, void* host, std::size_t size) override { copy(device, host, size); }
  void copy(const void* from, void* to, std::size_t size) override {
    if (size > 0) std::memcpy(to, from, size);
  }
  void clear(void* device, std::size_t size) override {
    if (size > 0) std::memset(device, 0, size);
  }

  Result<std::byte*> allocate(std::size_t size) override {
    return *allocations_.insert(static_cast<std::byte*>(::operator new(size, kAlignment))).first;
  }
  Result<std::byte*> allocate_pinned(std::size_t size) override { return allocate(size); }
  void release(std::byte* memory) override {
    allocations_.erase(memory);
    ::operator delete(memory, kAlignment);
  }
  Result<const std::byte*> constant(std::span<const std::byte> bytes) override {
    std::byte*& stored = constants_[std::string(reinterpret_cast<const char*>(bytes.data()), bytes.size())];
    if (stored == nullptr) {
      stored = *allocate(bytes.size());
      copy(bytes.data(), stored, bytes.size());
    }
    return stored;
  }
  Result<std::byte*> scratch(std::size_t size, unsigned slot) override {
    std::span<std::byte>& buffer = scratch_[slot];
    if (buffer.data() == nullptr || buffer.size() < size) buffer = {*allocate(size), size};
    return buffer.data();
  }

  // There are no other streams, and nothing to wait for.
  bool idle() override { return true; }
  bool waits_for_other() override { return false; }
  bool is_busy(void*) const override { return false; }
  void wait_idle() const override {}
  void wait_for_stream(void*) override {}
  void signal_stream(void*) override {}
  void divert(void*, const std::function<void()>& launches) override { launches(); }
  void wait_for_diverted() override {}
  std::function<bool()> watch(void*) override {
    return [] { return true; };
  }
  void call(const std::function<Result<>(void*)>&) override {}
  Result<double> seconds_of(const std::function<void()>&) override {
    return fail(Errc::unsupported, "fibers cannot be timed");
  }

 private:
  static constexpr std::align_val_t kAlignment{256};

  std::set<std::size_t> launched_;
  device::Status flags_;
  std::vector<std::function<Result<>()>> diagnoses_;
  std::set<std::byte*> allocations_;
  std::map<std::string, std::byte*> constants_;
  std::span<std::byte> scratch_[kSlots];
};

}  // namespace gossamer::testing
