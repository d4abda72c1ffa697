// Tests the CUDA stream and its memory pool on the fake driver.
#include <gtest/gtest.h>

#include <cmath>
#include <numeric>
#include <thread>

#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "kernels/cuda/stopwatch.h"
#include "kernels/device/codecs.h"
#include "kernels/vector.h"
#include "tests/cuda/fake_cuda.h"

namespace gossamer::testing::stream_test {
namespace {

using fake_cuda::counters;

std::unique_ptr<DeviceStream> open_stream(std::shared_ptr<DeviceAllocator> allocator = {}) {
  return make_cuda_stream(0, {std::move(allocator), fake_cuda::driver()}).value();
}

void* handle_of(DeviceStream& stream) {
  void* handle = nullptr;
  stream.call([&](void* own) {
    handle = own;
    return Result<>();
  });
  return handle;
}

TEST(CudaStream, CopiesAnySize) {
  const auto stream = open_stream();
  for (const std::size_t size : {1, 16'384, 16'385, 200'000, 300'000}) {
    std::vector<int> values(size), first(size), second(size);
    std::iota(values.begin(), values.end(), 1);
    Buffer<int> buffer(stream.get(), size);
    from_host<int>(stream.get(), std::vector<int>(size, 7), buffer.span());
    stream->download(buffer.span().data(), first.data(), size * sizeof(int));
    from_host<int>(stream.get(), values, buffer.span());
    stream->download(buffer.span().data(), second.data(), size * sizeof(int));
    ASSERT_TRUE(stream->finish());
    EXPECT_EQ(first, std::vector<int>(size, 7));
    EXPECT_EQ(second, values);
  }
  EXPECT_EQ(counters().context_depth, 0u);
}

TEST(CudaStream, ReusesMemoryWithoutSynchronizing) {
  const auto stream = open_stream();
  const auto before = counters();
  for (int i = 0; i < 3; ++i) Buffer<float>(stream.get(), 1 << 19);
  EXPECT_EQ(counters().allocations, before.allocations + 1);
  EXPECT_EQ(counters().synchronizations, before.synchronizations);
}

TEST(CudaStopwatch, TimesLapsOnceTheStreamHasReachedTheirEnds) {
  const auto stream = open_stream();
  void* const handle = handle_of(*stream);
  CudaStopwatch stopwatch(cuda::PrimaryContext::open(0, fake_cuda::driver()).value());
  const auto before = counters();
  stopwatch.mark(handle);
  fake_cuda::enqueue(handle, [] { std::this_thread::sleep_for(std::chrono::milliseconds(20)); });
  stopwatch.mark(handle);
  stopwatch.mark(handle);
  EXPECT_FALSE(stopwatch.take_lap());
  EXPECT_EQ(counters().synchronizations, before.synchronizations);

  stopwatch.synchronize(handle);
  EXPECT_GE(stopwatch.take_lap().value(), 0.0199);
  EXPECT_TRUE(stopwatch.take_lap());
  EXPECT_FALSE(stopwatch.take_lap());
  EXPECT_TRUE(stopwatch.status());

  const fake_cuda::HeldCopies unfinished;
  unfinished.fail();
  stopwatch.mark(handle);
  EXPECT_FALSE(stopwatch.take_lap());
  EXPECT_FALSE(stopwatch.status());
}

TEST(CudaStream, KernelsUsePinnedMemory) {
  const std::unique_ptr<Stream> stream = open_stream();
  const std::size_t before = fake_cuda::bytes_in_use();
  Buffer<float> pinned(stream.get(), 1000, Placement::pinned_host);
  EXPECT_EQ(fake_cuda::bytes_in_use(), before);
  from_host<float>(stream.get(), std::vector<float>(1000, 2), pinned.span());
  EXPECT_EQ(squared_norm(*stream, pinned.span()), 4000);
}

struct SingleBlockAllocator : DeviceAllocator {
  Allocation allocate(std::size_t size) override {
    if (!block.expired()) return {};
    const std::shared_ptr<std::byte> memory(fake_cuda::device()->allocate(size).value(),
                                            [](std::byte* data) { fake_cuda::device()->release(data); });
    block = memory;
    return {memory, stream};
  }
  std::weak_ptr<std::byte> block;
  void* stream = nullptr;
};

TEST(CudaStream, AllocationWaitsForTheAllocatorsStreamWithoutBreakingACapture) {
  const auto training = open_stream();
  const auto allocator = std::make_shared<SingleBlockAllocator>();
  allocator->stream = handle_of(*training);
  bool is_block_free = false;
  fake_cuda::enqueue(allocator->stream, [&] { is_block_free = true; });

  const auto stream = open_stream(allocator);
  const auto before = counters();
  std::thread([&] { stream->release(stream->allocate(4096).value()); }).join();
  EXPECT_TRUE(is_block_free);
  EXPECT_EQ(counters().capture_hazards, before.capture_hazards);
}

TEST(CudaContext, LetsLibrariesQueryDuringACaptureOnlyWithinItsScope) {
  const auto stream = open_stream();
  const auto context = cuda::PrimaryContext::open(0, fake_cuda::driver()).value();
  const auto hazards_of_query = [&, handle = handle_of(*stream)] {
    const std::uint64_t before = counters().capture_hazards;
    EXPECT_EQ(context.api().cuStreamQuery(handle), cuda::kSuccess);
    return counters().capture_hazards - before;
  };
  std::thread([&] {
    {
      const DeviceScope scope({fake_cuda::device(), DevicePath::direct});
      { const cuda::ContextScope nested(context); }
      EXPECT_EQ(hazards_of_query(), 0u);
    }
    EXPECT_EQ(hazards_of_query(), 1u);
  }).join();
}

TEST(CudaStream, ReturnsCachedMemoryToExhaustedAllocator) {
  const auto allocator = std::make_shared<SingleBlockAllocator>();
  auto stream = open_stream(allocator);
  stream->release(stream->allocate(4096).value());
  std::byte* const larger = stream->allocate(65536).value();
  EXPECT_EQ(larger, allocator->block.lock().get());
  const auto refused = stream->allocate(8192);
  ASSERT_FALSE(refused);
  EXPECT_EQ(refused.error().message,
            "CUDA device 0, allocating 8192 bytes with 1023 of 1024 MiB free: out of memory (2)");
  stream.reset();
  EXPECT_TRUE(allocator->block.expired());
}

// A payload is sent once its mark is reached, so that must fail if the input or an earlier payload was
// invalid.
TEST(CudaStream, MarksReportDeferredErrors) {
  enum Fault { none, input, header, scale };
  const Layout layout = Layout::flat(300);
  const auto codec = make_device_compressor({.codec = CodecId::dither8}).value();
  for (const auto& [fault, message] : {std::pair(none, ""),
                                       {input, "element 7 is NaN"},
                                       {header, "valid codec header"},
                                       {scale, "scale 0 is -1"}})
    for (const bool mixes : {false, true}) {
      const auto stream = open_stream();
      Buffer<float> x(stream.get(), layout.size());
      Buffer<std::byte> payload(stream.get(), codec->capacity(layout));
      const float nan = std::nanf(""), negative = -1;
      const auto before = counters();
      if (fault == input) stream->upload(&nan, &x.span()[7], sizeof nan);
      ASSERT_TRUE(codec->encode_from(*stream, {.x = x.span(), .deferred = true}, layout, 1, payload.span()));
      if (fault >= header)
        stream->upload(&negative, &payload.span()[fault == header ? 0 : 64], sizeof negative);
      const MixedPayload mixed{payload.span()};
      const WeightedPayload decoded{payload.span()};
      ASSERT_TRUE(mixes ? codec->mix(*stream, {&mixed, 1}, layout, {.x = x.span(), .out = x.span()})
                        : codec->decode(*stream, {&decoded, 1}, layout, {.out = x.span(), .deferred = true}));
      const Result<bool> reached = stream->reached(stream->mark());
      if (fault == none) {
        EXPECT_EQ(reached.value(), true);
        EXPECT_EQ(counters().synchronizations, before.synchronizations);
      } else {
        ASSERT_FALSE(reached);
        EXPECT_NE(reached.error().message.find(message), std::string::npos) << reached.error().message;
        EXPECT_FALSE(stream->finish());
      }
    }
}

TEST(CudaStream, KeepsFirstError) {
  const auto stream = open_stream();
  Buffer<float> buffer(stream.get(), 2);
  {
    const fake_cuda::FailingCopies failing;
    stream->copy(buffer.span().data(), buffer.span().data() + 1, sizeof(float));
  }
  ASSERT_FALSE(stream->finish());
  EXPECT_EQ(stream->finish().error().message,
            "CUDA device 0, copying memory: unspecified launch failure (719)");
}

}  // namespace
}  // namespace gossamer::testing::stream_test
