// Tests that the PTX interpreter detects faulty kernels. tests/kernels/device_test.cc runs correct ones.
#include "tests/cuda/ptx.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

namespace gossamer::testing::ptx_test {
namespace {

// Runs `body` with the lane in %r1, and the address of the lane's element of `data` in %rd3. Returns the
// error.
std::string run_warp(const std::string& body, std::vector<std::uint32_t>& data, int launches = 1) try {
  ptx::Kernel kernel(
      ".entry k(.param .b8 k_param_0[8])\n{ ld.param.u64 %rd1, [k_param_0]; mov.u32 %r1, %tid.x;"
      "mul.wide.u32 %rd2, %r1, 4; add.s64 %rd3, %rd1, %rd2;" +
          body + "$end: ret;\n}",
      "k");
  std::uint64_t address = 0x10000;
  const ptx::Region region{address, 4 * data.size(), reinterpret_cast<std::byte*>(data.data())};
  while (launches-- > 0)
    kernel.run(1, 32, std::as_writable_bytes(std::span(&address, 1)), [&](std::uint64_t) { return region; });
  return "";
} catch (const std::exception& error) {
  const std::string message = error.what();
  return message.substr(0, message.find(':'));
}

TEST(CudaInterpreter, ReportsFaults) {
  std::vector<std::uint32_t> data(32);
  EXPECT_EQ(run_warp("st.global.u32 [%rd3], %r1;", data), "");
  EXPECT_EQ(data[31], 31u);
  EXPECT_EQ(run_warp("st.global.u32 [%rd3+4], %r1;", data), "illegal address");
  EXPECT_EQ(run_warp("ld.global.u32 %r2, [%rd3+-4];", data), "illegal address");
  EXPECT_EQ(run_warp("ld.global.v2.u32 {%r2, %r3}, [%rd3];", data), "misaligned address");
  EXPECT_EQ(run_warp("ld.shared.u32 %r2, [%rd3];", data), "unsupported instruction");
  EXPECT_EQ(run_warp("mov.u32 %r2, %tid.y;", data), "unsupported operand");
  EXPECT_EQ(run_warp("setp.eq.s32 %p1, %r1, 5; @%p1 bra $end; bar.warp.sync -1;", data),
            "not all lanes reach");
}

TEST(CudaInterpreter, CountsTheInstructionsOfEachThread) {
  ptx::Kernel kernel(
      ".entry k(.param .b8 k_param_0[8])\n{ mov.u32 %r1, %tid.x; setp.ge.s32 %p1, %r1, 5; @%p1 bra $end;"
      "add.s32 %r2, %r1, 1; $end: ret;\n}",
      "k");
  for (int launch = 0; launch < 8; ++launch)  // with several schedules
    EXPECT_EQ(kernel.run(1, 32, {}, {}), 3 * 32 + 5u);
}

TEST(CudaInterpreter, ExposesMissingBarrier) {
  // Each lane increments its element, and must then see the same count in its neighbour's.
  const auto races = [](const std::string& barrier) {
    std::vector<std::uint32_t> data(33);
    EXPECT_EQ(run_warp("atom.global.add.u32 %r2, [%rd3], 1;" + barrier +
                           "xor.b64 %rd4, %rd3, 4; ld.global.u32 %r3, [%rd4]; setp.eq.s32 %p1, %r2, %r3;"
                           "@%p1 atom.global.add.u32 %r4, [%rd1+128], 1;",
                       data, 100),
              "");
    return data[32];
  };
  EXPECT_EQ(races("bar.warp.sync -1;"), 0u);
  EXPECT_GT(races(""), 0u);
}

}  // namespace
}  // namespace gossamer::testing::ptx_test
