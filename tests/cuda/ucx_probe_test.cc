// Tests the write to device memory with which the UCX backend starts. TCP stands in for an RDMA adapter.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include "tests/cuda/fake_cuda.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::ucx_probe_test {
namespace {

// A device on which the last byte of the newest allocation can be lost when a remote write arrives.
class LossyDevice final : public DeviceMemory {
 public:
  explicit LossyDevice(bool loses_writes) : loses_writes_(loses_writes) {}

  int device() const override { return inner_->device(); }
  std::string name() const override { return inner_->name(); }
  Result<std::byte*> allocate(std::size_t size) override {
    return inner_->allocate(size).transform([&](std::byte* memory) {
      last_byte_ = memory + size - 1;
      return memory;
    });
  }
  void release(std::byte* memory) override { inner_->release(memory); }
  bool push_context() override { return inner_->push_context(); }
  void pop_context() override { inner_->pop_context(); }
  Result<> copy(const std::byte* from, std::byte* to, std::size_t size) override {
    return inner_->copy(from, to, size);
  }
  std::unique_ptr<CopyQueue> make_queue() override { return inner_->make_queue(); }
  Result<> flush_remote_writes() override {
    ++flushes;
    constexpr std::byte kZero{};
    return loses_writes_ ? copy(&kZero, last_byte_, 1) : Result<>();
  }

  int flushes = 0;

 private:
  const std::shared_ptr<DeviceMemory> inner_ = fake_cuda::device();
  const bool loses_writes_;
  std::byte* last_byte_ = nullptr;
};

// Prints the outcome. It needs a process of its own, because other tests fork, which UCX does not survive.
[[noreturn]] void open_and_exit(DevicePath path, bool loses_writes) {
  const auto device = std::make_shared<LossyDevice>(loses_writes);
  UcxOptions options;
  options.tls = "tcp,cuda_copy,cuda_ipc";
  options.interface = "lo";
  options.writes_over_tcp = true;
  options.device = {device, path};
  const auto fabric = make_ucx(options);
  fmt::print(stderr, "{} verified: {}\n", device->flushes,
             fabric ? (*fabric)->description() : fabric.error().message);
  ::_exit(fabric ? 0 : 1);
}

TEST(DirectProbe, AcceptsWriteThatArrives) {
  EXPECT_EXIT(open_and_exit(DevicePath::direct, false), ::testing::ExitedWithCode(0), "1 verified: UCX");
}

TEST(DirectProbe, StagesOrFailsIfWriteIsLost) {
  EXPECT_EXIT(open_and_exit(DevicePath::direct, true), ::testing::ExitedWithCode(1),
              "through lo failed .the data did not arrive");
  EXPECT_EXIT(open_and_exit(DevicePath::automatic, true), ::testing::ExitedWithCode(0),
              "staged through host memory");
}

}  // namespace
}  // namespace gossamer::testing::ucx_probe_test
