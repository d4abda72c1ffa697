// Runs the source of the GPU kernels under ThreadSanitizer, which ends the process at the first race.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "kernels/buffer.h"
#include "kernels/device/codecs.h"
#include "tests/kernels/device_cases.h"
#include "tests/kernels/edge_cases.h"
#include "tests/kernels/fiber_stream.h"
#include "tests/kernels/fiber_warp.h"

extern "C" const char* __tsan_default_options() { return "halt_on_error=1:atexit_sleep_ms=0"; }

namespace gossamer::testing::race_test {
namespace {

// Top-k samples only long vectors.
void select_from_long_vector(DeviceStream& stream) {
  const Layout layout = Layout::flat(150'001);
  const auto codec = make_device_compressor({.codec = CodecId::top_k, .ratio = 0.01}).value();
  Buffer<float> x(&stream, layout.size());
  Buffer<std::byte> payload(&stream, codec->capacity(layout));
  from_host<float>(&stream, edge_case_vector(layout.size(), 0, 1), x.span());
  EXPECT_TRUE(codec->encode(stream, x.span(), layout, 1, payload.span()));
}

void run_all_kernels(const std::vector<DeviceCase>& cases) {
  FiberStream stream;
  for (const DeviceCase& test : cases) EXPECT_EQ(test.run(stream), "") << test.name;
  select_from_long_vector(stream);
  for (std::size_t index = 0; index < std::variant_size_v<device::Work>; ++index)
    EXPECT_TRUE(stream.launched().contains(index)) << "no case launches type " << index << " of device::Work";
}

TEST(Kernels, HaveNoRaces) {
  std::vector<DeviceCase> cases = device_cases(50);
  // These launch the same kernels as others.
  for (const char* repetition :
       {"by model", "low-rank 1", "low-rank 3", "low-rank 4", "selects", "rejects", "corrupt payloads"})
    std::erase_if(cases,
                  [&](const DeviceCase& test) { return test.name.find(repetition) != std::string::npos; });
  run_all_kernels(cases);
}

TEST(LongKernels, HaveNoRaces) { run_all_kernels(device_cases(25)); }

class FiberWarpDeathTest : public ::testing::Test {
  // ThreadSanitizer does not check the fork of a process that has fibers.
  void SetUp() override { GTEST_FLAG_SET(death_test_style, "threadsafe"); }
};

TEST_F(FiberWarpDeathTest, FindsMissingBarrier) {
  const auto read_neighbours = [](bool has_barrier) {
    std::vector<std::uint64_t> values(device::kLanes);
    FiberWarp::launch(1, [&](FiberWarp& warp, std::uint64_t) {
      const auto write = [&](unsigned lane) { return values[lane] = lane; };
      if (has_barrier)
        warp.each(write);
      else
        warp.sum(write);
      warp.sum([&](unsigned lane) { return values[lane ^ 1]; });
    });
  };
  read_neighbours(true);
  EXPECT_DEATH(read_neighbours(false), "data race");
}

TEST_F(FiberWarpDeathTest, FindsMissingAtomic) {
  const auto count_warps = [](bool is_atomic) {
    std::uint32_t count = 0;
    FiberWarp::launch(2, [&](FiberWarp& warp, std::uint64_t) {
      warp.once([&] { is_atomic ? FiberWarp::add(&count, 1) : ++count; });
    });
    return count;
  };
  EXPECT_EQ(count_warps(true), 2u);
  EXPECT_DEATH(count_warps(false), "data race");
}

}  // namespace
}  // namespace gossamer::testing::race_test
