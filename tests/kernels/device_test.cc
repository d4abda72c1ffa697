// Runs device_cases.h in the PTX interpreter and, if there is one, on the first CUDA device.
#include <gtest/gtest.h>

#include <algorithm>
#include <cctype>
#include <cmath>
#include <limits>

#include "kernels/compressor.h"
#include "kernels/cuda/cuda.h"
#include "kernels/edge_reference.h"
#include "tests/cuda/fake_cuda.h"
#include "tests/kernels/device_cases.h"
#include "tests/kernels/on_device.h"

namespace gossamer::device_test {
namespace {

std::string interpret(const DeviceCase& test) {
  return test.run(*make_cuda_stream(0, {.driver = testing::fake_cuda::driver()}).value());
}

// Interpreting is slow, so only the suite `long` runs all combinations.
class SampledDevice : public ::testing::TestWithParam<DeviceCase> {
 public:
  static void TearDownTestSuite() {
    if (interpreted_ < device_cases().size()) return;  // a filter selected only some cases
    for (const std::string& kernel : testing::fake_cuda::unlaunched_kernels())
      ADD_FAILURE() << "no case in tests/kernels/device_cases.h launches " << kernel;
  }

 protected:
  static inline std::size_t interpreted_ = 0;
};

TEST_P(SampledDevice, InterpreterMatchesHost) {
  ++interpreted_;
  EXPECT_EQ(interpret(GetParam()), "");
}

class Device : public ::testing::TestWithParam<DeviceCase> {};

TEST_P(Device, LongInterpreterMatchesHost) { EXPECT_EQ(interpret(GetParam()), ""); }

TEST_P(Device, CudaMatchesHost) {
  auto stream = make_cuda_stream(0);
  if (!stream) {
    ASSERT_EQ(stream.error().code, Errc::unsupported);
    GTEST_SKIP() << stream.error().message;
  }
  EXPECT_EQ(GetParam().run(**stream), "");
}

// A deferred error ends a stream, so these cases cannot share one like those of device_cases().
TEST(DeviceEdgeReference, DefersTheErrorsOfTheHost) {
  Layout layout;
  layout.add("bias", {3});
  layout.add("weight", {300});
  Stream host;
  std::vector<float> valid_x(layout.size(), 1);
  std::vector<std::byte> valid_reference(reference_size(layout)),
      valid_payload(must(make_compressor({.codec = CodecId::sign}))->capacity(layout));
  valid_payload.resize(must(encode_signs(host, layout, valid_x, valid_reference, valid_payload)));

  enum class Call { pack, unpack, encode, mix_own, mix_theirs, hold, finish };
  // Damages the operands, and expects the same error from the host and the device.
  const auto check = [&](Call call, const auto& damage, float weight = 0.5f) {
    std::vector<float> x = valid_x;
    std::vector<std::byte> reference = valid_reference, payload = valid_payload;
    damage(x, reference, payload);
    const auto run = [&](Stream& stream, std::span<float> v, std::span<std::byte> packed,
                         std::span<std::byte> signs, std::span<const std::byte> other) -> Result<> {
      if (call == Call::pack) return pack_reference(stream, layout, v, packed);
      if (call == Call::unpack) return unpack_reference(stream, layout, packed, v);
      if (call == Call::encode)
        return encode_signs(stream, layout, v, packed, signs).transform([](std::size_t) {});
      if (call == Call::hold) return hold_signs(stream, layout, signs, std::as_writable_bytes(v));
      const HeldExchange held[] = {{other.data(), signs.data(), packed.data(), weight}};
      if (call == Call::finish) return finish_round(stream, layout, {v, held}, nullptr);
      SignMix mix{signs, other, weight, packed, v, {}, v};
      if (call == Call::mix_theirs) std::swap(mix.own, mix.theirs);
      return mix_signs(stream, layout, mix);
    };
    const auto stream = make_cuda_stream(0, {.driver = testing::fake_cuda::driver()}).value();
    const OnDevice<float> x_device(*stream, x, 0);
    const OnDevice<std::byte> reference_device(*stream, reference, 0), payload_device(*stream, payload, 0),
        other_device(*stream, valid_payload, 0);
    ASSERT_TRUE(
        run(*stream, x_device.span(), reference_device.span(), payload_device.span(), other_device.span()));
    const Result<> got = stream->finish(), expected = run(host, x, reference, payload, valid_payload);
    ASSERT_FALSE(expected);
    ASSERT_FALSE(got) << expected.error().message;
    EXPECT_EQ(got.error().code, expected.error().code) << expected.error().message;
    // Mixing overwrites the operands that would explain an overflow.
    if (call < Call::mix_own || expected.error().code != Errc::diverged) {
      EXPECT_EQ(got.error().message, expected.error().message);
    }
  };

  for (const Call call : {Call::pack, Call::encode})
    for (const float value : {std::nanf(""), -std::numeric_limits<float>::infinity()})
      check(call, [&](auto& x, auto&, auto&) { x[290] = value; });
  check(Call::encode, [](auto& x, auto&, auto&) { x[20] = 0x1p121f; });
  for (const Call call : {Call::unpack, Call::encode, Call::mix_own, Call::finish})
    check(call, [&](auto&, auto& reference, auto&) { reference[2 * layout.size() + 2] = std::byte{0xff}; });
  constexpr std::size_t kLastScale = kCodecHeaderSize + 4;
  for (const Call call : {Call::mix_own, Call::mix_theirs, Call::hold, Call::finish})
    for (const std::size_t at : {std::size_t{0}, offsetof(CodecHeader, version), kLastScale + 1})
      check(call, [&](auto&, auto&, auto& payload) { payload[at] = std::byte{0xff}; });
  check(
      Call::mix_own,
      [&](auto&, auto&, auto& payload) {
        store(std::uint16_t{0x7b00}, &payload[kLastScale]);  // 2^119
        payload[payload.size() - 8] = std::byte{1};          // only opposite signs move the model
      },
      1e6f);
}

std::string case_name(const ::testing::TestParamInfo<DeviceCase>& info) {
  std::string name = info.param.name;
  std::ranges::replace_if(
      name, [](unsigned char c) { return std::isalnum(c) == 0; }, '_');
  return name;
}
INSTANTIATE_TEST_SUITE_P(All, SampledDevice, ::testing::ValuesIn(device_cases(4)), case_name);
INSTANTIATE_TEST_SUITE_P(All, Device, ::testing::ValuesIn(device_cases()), case_name);

}  // namespace
}  // namespace gossamer::device_test
