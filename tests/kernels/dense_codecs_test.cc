// Tests for the behaviour of individual dense codecs.
#include <algorithm>
#include <bit>

#include "kernels/codes.h"
#include "kernels/parallel.h"
#include "kernels/store_policy.h"
#include "kernels/vector.h"
#include "tests/kernels/codec_cases.h"

namespace gossamer::dense_codecs_test {
namespace {

constexpr std::size_t kScalesAt = 64, kCodesAt = 128;  // byte offsets in a payload of at most 16 tiles

const CodecId kDense[] = {CodecId::none, CodecId::fp16, CodecId::bf16,     CodecId::fp8,  CodecId::int8,
                          CodecId::int4, CodecId::qsgd, CodecId::terngrad, CodecId::sign, CodecId::natural};

float scale_at(std::span<const std::byte> bytes, std::size_t tile) {
  return word_at<float>(bytes, kScalesAt + 4 * tile);
}

TEST(DenseCodecs, MatchAcrossImplementationsAndThreadCounts) {
  Layout layout = edge_case_layout();
  layout.add("large", {300, 1000});
  layout.add("odd", {77777});
  const auto x = normal_vector(layout.size()), old = normal_vector(layout.size(), 2);
  Stream serial;
  ThreadedStream threaded(3);
  ASSERT_EQ(threaded.width(), 3u);
  for (const CodecId codec : kDense)
    for (const Scope scope : {Scope::tensor, Scope::model})
      for (const bool one_scale : {false, true}) {
        if (one_scale && codec != CodecId::sign && codec != CodecId::qsgd) continue;
        const CompressionOptions options{.codec = codec, .scope = scope, .one_scale = one_scale};
        std::vector<std::byte> expected;
        std::vector<float> moved, mixed;
        for (const Kernels* kernels : all_kernels())
          for (Stream* stream : {&serial, static_cast<Stream*>(&threaded)}) {
            const auto instance = make_compressor(options, kernels).value();
            std::vector<std::byte> bytes(instance->capacity(layout));
            auto replica = old;
            const auto used = instance->encode_difference(*stream, x, replica, layout, 5, bytes);
            ASSERT_TRUE(used.has_value());
            std::vector<float> out(layout.size());
            const WeightedPayload payloads[] = {{bytes, 0.3f}, {bytes, 0.6f}};
            ASSERT_TRUE(instance
                            ->decode(*stream, payloads, layout,
                                     {.target = DecodeTo::difference, .out = out, .local = old})
                            .has_value());
            if (expected.empty()) {
              expected = bytes;
              moved = replica;
              mixed = out;
            }
            ASSERT_EQ(bytes, expected)
                << instance->name() << " " << kernels->name << " threads " << stream->width();
            ASSERT_TRUE(bitwise_equal(replica, moved)) << instance->name() << " " << kernels->name;
            ASSERT_TRUE(bitwise_equal(out, mixed)) << instance->name() << " " << kernels->name;
          }
      }
}

TEST(DenseCodecs, ImplementAllDecodeTargets) {
  const Layout layout = edge_case_layout();
  const std::size_t n = layout.size();
  Stream stream;
  const auto local = normal_vector(n, 7), start = normal_vector(n, 8), sums = normal_vector(n, 9);
  for (const CodecId codec : kDense) {
    const auto instance = compressor({.codec = codec});
    const auto a = encoded(*instance, normal_vector(n, 1), layout, 1),
               b = encoded(*instance, normal_vector(n, 2), layout, 2);
    const auto qa = decoded(*instance, a, layout), qb = decoded(*instance, b, layout);
    const WeightedPayload both[] = {{a, 0.25f}, {b, 0.7f}}, one[] = {{a, 0.25f}};
    auto added = start;
    std::vector<float> assigned(n, 9.0f), difference(n, 9.0f);
    auto replica = start, sum = sums;
    std::vector<double> wide(n, 0.125);
    ASSERT_TRUE(instance->decode(stream, both, layout, {.target = DecodeTo::add, .out = added}).has_value());
    ASSERT_TRUE(
        instance->decode(stream, both, layout, {.target = DecodeTo::assign, .out = assigned}).has_value());
    ASSERT_TRUE(instance
                    ->decode(stream, both, layout,
                             {.target = DecodeTo::difference, .out = difference, .local = local})
                    .has_value());
    ASSERT_TRUE(instance
                    ->decode(stream, one, layout,
                             {.target = DecodeTo::replica, .out = replica, .local = local, .sum = sum})
                    .has_value());
    ASSERT_TRUE(
        instance->decode(stream, one, layout, {.target = DecodeTo::wide, .wide = wide, .wide_weight = -0.1})
            .has_value());
    for (std::size_t i = 0; i < n; ++i) {
      const float pa = 0.25f * qa[i], pb = 0.7f * qb[i];
      ASSERT_EQ(added[i], (start[i] + pa) + pb) << instance->name();
      ASSERT_EQ(assigned[i], (0.0f + pa) + pb) << instance->name();
      const float da = 0.25f * (qa[i] - local[i]), db = 0.7f * (qb[i] - local[i]);
      ASSERT_EQ(difference[i], (0.0f + da) + db) << instance->name();
      ASSERT_EQ(replica[i], start[i] + qa[i]) << instance->name();
      const float step = 0.25f * (replica[i] - local[i]);
      ASSERT_EQ(sum[i], sums[i] + step) << instance->name();
      const double product = -0.1 * static_cast<double>(qa[i]);
      ASSERT_EQ(wide[i], 0.125 + product) << instance->name();
    }
  }
}

TEST(DenseCodecs, UpdateErrorFeedbackResidual) {
  const Layout layout = edge_case_layout();
  const std::size_t n = layout.size();
  Stream stream;
  for (const CodecId codec : {CodecId::int4, CodecId::sign, CodecId::qsgd, CodecId::top_k}) {
    const auto instance = compressor({.codec = codec, .ratio = 0.2});
    const auto x = normal_vector(n), before = normal_vector(n, 2);
    auto error = before;
    std::vector<float> reconstructed(n);
    std::vector<std::byte> bytes(instance->capacity(layout));
    const auto used = instance->encode_feedback(stream, x, error, layout, 3, reconstructed, bytes);
    ASSERT_TRUE(used.has_value());
    EXPECT_TRUE(bitwise_equal(reconstructed, decoded(*instance, std::span(bytes).first(*used), layout)))
        << instance->name();
    for (std::size_t i = 0; i < n; ++i)
      ASSERT_EQ(error[i], (x[i] + before[i]) - reconstructed[i]) << instance->name() << " " << i;
  }
}

TEST(DenseCodecs, KeepRejectedValuesOutOfResidual) {
  const Layout layout = edge_case_layout();
  const std::size_t n = layout.size();
  Stream stream;
  for (const CodecId codec :
       {CodecId::qsgd, CodecId::top_k, CodecId::random_k, CodecId::threshold, CodecId::low_rank}) {
    CompressionOptions options{.codec = codec, .ratio = 0.01};
    options.threshold = 1;
    const auto instance = compressor(options);
    auto x = normal_vector(n), residual = normal_vector(n, 2);
    x[n / 2] = std::numeric_limits<float>::quiet_NaN();
    std::vector<float> reconstructed(n);
    std::vector<std::byte> bytes(instance->capacity(layout));
    EXPECT_FALSE(instance->encode_feedback(stream, x, residual, layout, 3, reconstructed, bytes))
        << instance->name();
    for (const float value : residual) ASSERT_TRUE(std::isfinite(value)) << instance->name();
  }
}

TEST(StorePolicy, FollowsFasterStores) {
  StorePolicy policy;
  const auto non_temporal_share = [&](double cached_cost) {
    int count = 0;
    for (int i = 0; i < 2000; ++i) {
      count += policy.non_temporal();
      const double preemption = i % 7 == 0 ? 10 : 0;
      policy.record((policy.non_temporal() ? 1 : cached_cost) + preemption);
    }
    return count / 2000.;
  };
  EXPECT_LT(non_temporal_share(0.6), 0.15);
  EXPECT_GT(non_temporal_share(2), 0.85);
  EXPECT_LT(non_temporal_share(1), 0.15);
}

TEST(DenseCodecs, RejectMismatchedHeader) {
  const Layout layout = Layout::flat(300);
  const auto codec = compressor({.codec = CodecId::qsgd, .levels = 5});
  const auto bytes = encoded(*codec, normal_vector(300), layout);
  ASSERT_EQ(decode_status(*codec, bytes, layout), "accepted");
  EXPECT_REJECTED(*codec, with_word(bytes, 0, 7u), layout, "does not start with a valid codec header");
  EXPECT_REJECTED(*codec, with_word(bytes, 4, std::uint16_t{9}), layout, "version 9");
  EXPECT_REJECTED(*codec, with_word(bytes, 6, std::uint16_t{3}), layout, "codec 3, expected 7");
  EXPECT_REJECTED(*codec, with_word(bytes, 8, std::uint8_t{9}), layout, "value code");
  EXPECT_REJECTED(*codec, with_word(bytes, 9, std::uint8_t{1}), layout, "norm");
  EXPECT_REJECTED(*codec, with_word(bytes, 10, std::uint8_t{1}), layout, "scope");
  EXPECT_REJECTED(*codec, with_word(bytes, 11, std::uint8_t{2}), layout, "flags");
  EXPECT_REJECTED(*codec, with_word(bytes, 12, 6u), layout, "levels 6, expected 5");
  EXPECT_REJECTED(*codec, with_word(bytes, 16, std::uint64_t{301}), layout, "elements 301");
  EXPECT_REJECTED(*codec, with_word(bytes, 24, std::uint64_t{1}), layout, "header declares 1");
  EXPECT_REJECTED(*codec, with_word(bytes, 40, 0.5), layout, "parameter");
  EXPECT_REJECTED(*codec, with_word(bytes, 48, std::uint64_t{5}), layout, "different tensor layout");
  EXPECT_REJECTED(*codec, with_word(bytes, 60, 1u), layout, "invalid header");
  // Two layouts of the same size with different tensors.
  Layout other;
  other.add("a", {100});
  other.add("b", {200});
  Layout same;
  same.add("a", {200});
  same.add("b", {100});
  const auto sign = compressor({.codec = CodecId::sign});
  EXPECT_REJECTED(*sign, encoded(*sign, normal_vector(300), other), same, "different tensor layout");
}

TEST(DenseCodecs, RejectInvalidScales) {
  for (const CodecId codec : {CodecId::fp16, CodecId::fp8, CodecId::int8, CodecId::int4, CodecId::qsgd,
                              CodecId::terngrad, CodecId::sign, CodecId::natural}) {
    const auto instance = compressor({.codec = codec});
    const auto bytes = encoded(*instance, normal_vector(600), Layout::flat(600));
    for (const std::size_t tile : {0u, 1u, 2u})
      for (const float bad : {std::nanf(""), -1.0f, std::numeric_limits<float>::infinity(), 0x1p121f})
        EXPECT_REJECTED(*instance, with_word(bytes, kScalesAt + 4 * tile, bad), Layout::flat(600), "scale");
  }
}

TEST(DenseCodecs, FlushTinyTilesToZero) {
  for (const CodecId codec : kDense) {
    if (codec == CodecId::none || codec == CodecId::bf16) continue;
    const auto instance = compressor({.codec = codec});
    for (const float value : {0.0f, -0.0f, -0x1p-81f, 0x1p-140f}) {
      const auto bytes = encoded(*instance, std::vector<float>(600, value), Layout::flat(600));
      EXPECT_TRUE(
          std::all_of(bytes.begin() + kScalesAt, bytes.end(), [](std::byte b) { return b == std::byte{0}; }))
          << instance->name() << value;
    }
  }
}

#ifdef __FLT16_MAX__
// A matrix, whose elements have 8 bits, and a bias of the same size, whose elements have 16.
Layout matrix_and_bias(std::size_t rows) {
  Layout layout;
  layout.add("weight", {rows, 100});
  layout.add("bias", {rows * 100});
  return layout;
}

TEST(Dither8, RoundsToNeighbouringMultiplesOfPowerOfTwo) {
  const auto codec = compressor({.codec = CodecId::dither8});
  const Layout layout = matrix_and_bias(11);
  auto x = normal_vector(layout.size());
  x[0] = 127.0f / 16;  // the largest maximum for a level of 1/16
  x[256] = std::nextafter(x[0], 8.0f);
  const auto q = round_trip(*codec, x, layout);
  for (const Tensor& tensor : layout.tensors())
    for (std::size_t first = tensor.offset, end = first + tensor.count; first < end; first += 256) {
      const std::size_t last = std::min(first + 256, end);
      double largest = 0;
      for (std::size_t i = first; i < last; ++i) largest = std::max<double>(largest, std::abs(x[i]));
      const double level = std::exp2(std::ceil(std::log2(largest / 127))) / (tensor.name == "bias" ? 256 : 1);
      for (std::size_t i = first; i < last; ++i) {
        ASSERT_EQ(std::fmod(q[i], level), 0) << i;
        ASSERT_LE(std::abs(q[i] - x[i]), level) << i;
      }
    }
  EXPECT_EQ(codec->capacity(layout), 64 + 64 + 1104 + 2200u);
}

// With a shared seed, the rounded difference is unbiased even far below one level, and equal values cancel.
TEST(Dither8, SharedSeedPreservesSmallDifferences) {
  const auto codec = compressor({.codec = CodecId::dither8});
  const Layout layout = matrix_and_bias(160);
  const std::size_t half = layout.size() / 2;
  const auto level = [&](std::size_t i) { return i < half ? 0x1p-6f : 0x1p-14f; };
  std::vector<float> x(layout.size()), y(x.size());
  for (std::size_t i = 0; i < x.size(); ++i) {
    x[i] = 1 + static_cast<float>(i % 251) / 300;
    y[i] = x[i] + (i % 2 == 0 ? 0 : level(i) / 16);
  }
  const auto qx = decoded(*codec, encoded(*codec, x, layout, 9), layout),
             qy = decoded(*codec, encoded(*codec, y, layout, 9), layout);
  double bias[2] = {}, difference[2] = {};
  for (std::size_t i = 0; i < x.size(); ++i) {
    ASSERT_TRUE(qx[i] == qy[i] || (i % 2 != 0 && qy[i] - qx[i] == level(i))) << i;
    bias[i / half] += (qx[i] - x[i]) / level(i) / static_cast<double>(half);
    difference[i / half] += (qy[i] - qx[i]) / level(i) / static_cast<double>(half / 2);
  }
  for (const int tensor : {0, 1}) {  // four standard deviations
    EXPECT_NEAR(bias[tensor], 0, 0.016);
    EXPECT_NEAR(difference[tensor], 1. / 16, 0.011);
  }
}

// Each pattern maps a column to the outlier in it, or to 0 for an ordinary weight.
TEST(Dither8, OutliersDoNotBuryOtherWeights) {
  const auto codec = compressor({.codec = CodecId::dither8});
  const Layout layout = matrix_and_bias(11);
  float (*const patterns[])(std::size_t) = {
      [](std::size_t column) { return column == 0 ? 2.0f : 0; },
      [](std::size_t column) { return column == 0 ? -1e30f : 0; },
      [](std::size_t column) { return column % 2 == 0 ? -1e4f : 0; },
      [](std::size_t column) { return column != 50 ? -1e4f : 0; },
      [](std::size_t column) { return column < 3 ? std::pow(1e3f, static_cast<float>(column + 1)) : 0; }};
  for (const auto& outlier : patterns) {
    SCOPED_TRACE(&outlier - patterns);
    auto x = normal_vector(layout.size());
    for (std::size_t i = 0; i < x.size(); ++i) x[i] = outlier(i % 100) != 0 ? outlier(i % 100) : x[i] / 50;
    constexpr std::uint64_t kDraws = 400;
    std::vector<double> bias(x.size());
    for (std::uint64_t seed = 0; seed < kDraws; ++seed) {
      const auto q = decoded(*codec, encoded(*codec, x, layout, seed), layout);
      for (std::size_t i = 0; i < x.size(); ++i) {
        // The ordinary weights stay below 0.12, so they get the same level as if they had 6 bits.
        const double level = std::max(std::abs(x[i]) / 15.5, 0x1p-8) / (i < x.size() / 2 ? 1 : 256);
        ASSERT_LE(std::abs(q[i] - x[i]), level) << i;
        ASSERT_GE(q[i] * static_cast<double>(x[i]), 0) << i;
        bias[i] += (q[i] - x[i]) / level / kDraws;
      }
    }
    for (const double mean : bias) ASSERT_NEAR(mean, 0, 0.125);  // five standard deviations
  }
}

TEST(Dither8, MixMatchesDecodedValues) {
  const auto codec = compressor({.codec = CodecId::dither8});
  const Layout layout = matrix_and_bias(45);
  const auto x = normal_vector(layout.size(), 1), origin = normal_vector(layout.size(), 2);
  const auto own = encoded(*codec, x, layout),
             theirs = encoded(*codec, normal_vector(layout.size(), 3), layout);
  const auto q = decoded(*codec, own, layout), other = decoded(*codec, theirs, layout);
  std::vector<float> out(x.size());
  double squares = 0, expected = 0;
  Stream stream;
  const MixedPayload payload{theirs, 0.5};
  ASSERT_TRUE(codec->mix(stream, {&payload, 1}, layout,
                         {.own = own, .x = x, .origin = origin, .out = out, .squared_norm = &squares}));
  for (std::size_t i = 0; i < x.size(); ++i) {
    const float d = 0.5f * (other[i] - q[i]);
    ASSERT_EQ(out[i], (x[i] - origin[i]) + d) << i;
    expected += static_cast<double>(d) * d;
  }
  EXPECT_NEAR(squares / expected, 1, 1e-12);
}

TEST(Fp16, MatchesCompilerFloat16) {
  const auto codec = compressor({.codec = CodecId::fp16});
  Random random(1, Purpose::test);
  std::vector<float> x;
  for (std::uint32_t low : {0u, 1u, 0xfffu, 0x1000u, 0x1001u, 0x1fffu, 0x2000u, 0x3000u})
    for (int e = -30; e < 14; ++e) x.push_back(std::ldexp(std::bit_cast<float>(0x3f800000u | low), e));
  while (x.size() < 3800) {
    const float value = std::bit_cast<float>(random());
    if (std::abs(value) < 16384) x.push_back(value);
  }
  for (std::size_t i = 0; i < x.size(); i += 256)
    x[i] = 16384;  // the largest element of each tile, so that its scale is 1
  const auto bytes = encoded(*codec, x, Layout::flat(x.size()));
  for (std::size_t i = 0; i < x.size(); ++i) {
    ASSERT_EQ(scale_at(bytes, i / 256), 1.0f);
    ASSERT_EQ(word_at<std::uint16_t>(bytes, kCodesAt + 2 * i),
              std::bit_cast<std::uint16_t>(static_cast<_Float16>(x[i])))
        << x[i];
  }
  const auto q = decoded(*codec, bytes, Layout::flat(x.size()));
  for (std::size_t i = 0; i < x.size(); ++i)
    ASSERT_EQ(q[i], static_cast<float>(static_cast<_Float16>(x[i]))) << x[i];
}
#endif

TEST(Fp16, IsScaleInvariant) {
  const auto codec = compressor({.codec = CodecId::fp16});
  const auto x = normal_vector(100);
  const auto q = round_trip(*codec, x, Layout::flat(100));
  for (int e : {-75, -30, 40, 110}) {
    auto scaled = x;
    for (float& value : scaled) value = std::ldexp(value, e);
    const auto q_scaled = round_trip(*codec, scaled, Layout::flat(100));
    for (std::size_t i = 0; i < x.size(); ++i) ASSERT_EQ(q_scaled[i], std::ldexp(q[i], e)) << e;
  }
}

// All 127 magnitudes of e4m3, computed from its definition.
std::vector<double> e4m3_values() {
  std::vector<double> values;
  for (int code = 0; code < 127; ++code)
    values.push_back(code < 8 ? code * 0x1p-9 : (8 + code % 8) * std::exp2(code / 8 - 10));
  return values;
}

TEST(Fp8, RoundsToNearestEven) {
  const auto values = e4m3_values();
  ASSERT_EQ(values.back(), 448);
  Random random(5, Purpose::test);
  std::vector<float> x;
  for (std::size_t c = 0; c < values.size(); ++c) {
    x.push_back(static_cast<float>(values[c]));
    if (c + 1 == values.size()) continue;
    const auto middle = static_cast<float>((values[c] + values[c + 1]) / 2);
    for (const float value : {middle, std::nextafter(middle, 0.0f), std::nextafter(middle, 1e9f)})
      x.push_back(random.below(2) == 0 ? value : -value);
  }
  while (x.size() < 3000) x.push_back(static_cast<float>(random.normal() * std::exp2(random.normal() * 4)));
  for (float& value : x) value = std::clamp(value, -448.0f, 448.0f);
  for (std::size_t i = 0; i < x.size(); i += 256) x[i] = 448;  // so that the scale is 1
  const auto bytes = encoded(*compressor({.codec = CodecId::fp8}), x, Layout::flat(x.size()));
  for (std::size_t i = 0; i < x.size(); ++i) {
    const auto code = word_at<std::uint8_t>(bytes, kCodesAt + i);
    const double magnitude = std::abs(static_cast<double>(x[i]));
    std::size_t nearest = 0;
    for (std::size_t c = 1; c < values.size(); ++c) {
      const double best = std::abs(values[nearest] - magnitude), other = std::abs(values[c] - magnitude);
      if (other < best || (other == best && c % 2 == 0)) nearest = c;
    }
    ASSERT_EQ(code & 0x7fu, nearest) << x[i];
    ASSERT_EQ(code >> 7, std::signbit(x[i]) ? 1 : 0) << x[i];
  }
  const auto q = decoded(*compressor({.codec = CodecId::fp8}), bytes, Layout::flat(x.size()));
  for (std::size_t i = 0; i < x.size(); ++i)
    ASSERT_EQ(std::abs(q[i]), static_cast<float>(values[word_at<std::uint8_t>(bytes, kCodesAt + i) & 0x7fu]));
}

TEST(NearestIntegers, RoundToNearestEven) {
  for (const auto& [codec, levels] : {std::pair{CodecId::int8, 127.0f}, std::pair{CodecId::int4, 7.0f}}) {
    const auto instance = compressor({.codec = codec});
    const auto x = normal_vector(900);
    const auto q = round_trip(*instance, x, Layout::flat(900));
    for (std::size_t tile = 0; tile < 900; tile += 256) {
      float largest = 0;
      for (std::size_t i = tile; i < std::min<std::size_t>(900, tile + 256); ++i)
        largest = std::max(largest, std::abs(x[i]));
      for (std::size_t i = tile; i < std::min<std::size_t>(900, tile + 256); ++i)
        ASSERT_LE(std::abs(q[i] - x[i]), largest / levels * 0.500001f);
    }
    // The largest element equals `levels`, so the scale is 1 and values are rounded to integers.
    std::vector<float> ties = {levels, 0.5f, 1.5f, 2.5f, -0.5f, -1.5f, -2.5f, 3.4999f, -3.4999f};
    const auto rounded = round_trip(*instance, ties, Layout::flat(ties.size()));
    EXPECT_EQ(rounded, (std::vector<float>{levels, 0, 2, 2, 0, -2, -2, 3, -3}));
  }
}

TEST(Sign, ScalesByTileMeanAndTreatsZeroAsPositive) {
  const auto codec = compressor({.codec = CodecId::sign});
  const std::vector<float> x = {1, -2, 0, -0.0f, 3};
  const auto bytes = encoded(*codec, x, Layout::flat(5));
  EXPECT_FLOAT_EQ(scale_at(bytes, 0), 6.0f / 5);
  EXPECT_EQ(word_at<std::uint32_t>(bytes, kCodesAt), 2u);
  const float mean = scale_at(bytes, 0);
  EXPECT_EQ(decoded(*codec, bytes, Layout::flat(5)), (std::vector<float>{mean, -mean, mean, mean, mean}));
  // One tile of large values followed by one of small values.
  std::vector<float> blocks(512, 100.0f);
  std::fill(blocks.begin() + 256, blocks.end(), -1e-3f);
  EXPECT_EQ(round_trip(*codec, blocks, Layout::flat(512)), blocks);
  EXPECT_NE(round_trip(*compressor({.codec = CodecId::sign, .one_scale = true}), blocks, Layout::flat(512)),
            blocks);
}

TEST(Sign, MatchesAnalyticalError) {
  const auto x = normal_vector(5000);
  double sum = 0;
  for (float value : x) sum += std::abs(value);
  const auto codec = compressor({.codec = CodecId::sign, .one_scale = true});
  const double error = squared_error(x, round_trip(*codec, x, Layout::flat(5000))) / squared(x);
  EXPECT_NEAR(error, 1 - sum * sum / (5000 * squared(x)), 1e-6);
  EXPECT_NEAR(
      squared_error(x, round_trip(*compressor({.codec = CodecId::sign}), x, Layout::flat(5000))) / squared(x),
      0.363, 0.02);
}

double unit_of(std::span<const float> x, Norm norm, std::uint32_t levels) {
  double largest = 0;
  for (const float value : x) largest = std::max<double>(largest, std::abs(value));
  return (norm == Norm::two ? std::sqrt(squared(x)) : largest) / levels;
}

TEST(Qsgd, RoundsToAdjacentLevel) {
  const auto x = normal_vector(600);
  for (const Norm norm : {Norm::max, Norm::two})
    for (const bool one_scale : {false, true})
      for (const std::uint32_t levels : {1u, 2u, 7u, 8u, 100u, 127u}) {
        const auto codec = compressor({.codec = CodecId::qsgd,
                                       .levels = levels,
                                       .norm = norm,
                                       .one_scale = one_scale,
                                       .unbiased = true});
        const auto q = round_trip(*codec, x, Layout::flat(600), levels);
        for (std::size_t i = 0; i < x.size(); ++i) {
          const std::size_t tile = i / 256 * 256;
          const double unit = unit_of(
              one_scale ? std::span(x) : std::span(x).subspan(tile, std::min<std::size_t>(256, 600 - tile)),
              norm, levels);
          ASSERT_LE(std::abs(q[i] - x[i]), unit * 1.00001) << levels;
          ASSERT_GE(q[i] * x[i], 0.0f);
          const double level = std::abs(q[i]) / unit;
          ASSERT_NEAR(level, std::round(level), 1e-4) << levels;
        }
      }
}

TEST(Qsgd, PreservesSingleElement) {
  for (const std::uint32_t levels : {1u, 15u, 127u})
    for (const Norm norm : {Norm::max, Norm::two}) {
      const auto codec =
          compressor({.codec = CodecId::qsgd, .levels = levels, .norm = norm, .unbiased = true});
      for (float value : {3.0f, -1e-9f, 1e35f})
        for (std::uint64_t seed = 0; seed < 20; ++seed)
          EXPECT_NEAR(round_trip(*codec, std::vector<float>{value}, Layout::flat(1), seed)[0] / value, 1,
                      1e-5);
    }
}

// The worst-case vector attains the variance bound omega (kernels/FORMAT.md).
TEST(Qsgd, VarianceIsAtMostOmega) {
  for (const std::uint32_t levels : {1u, 7u, 127u}) {
    const auto codec = compressor({.codec = CodecId::qsgd, .levels = levels, .unbiased = true});
    const double u = 1.0 / levels, omega = (std::sqrt(1 + 255 * u * u) - 1) / 2;
    const double hardest = (std::sqrt(1 + 255 * u * u) - 1) / (255 * u);
    for (const double share : {hardest, hardest / 2, hardest * 1.5, u / 2}) {
      std::vector<float> x(256, static_cast<float>(share));
      x[17] = -1;
      double sum = 0, squares = 0;
      constexpr std::size_t kDraws = 1000;
      for (std::uint64_t seed = 0; seed < kDraws; ++seed) {
        const double error = squared_error(x, round_trip(*codec, x, Layout::flat(256), seed)) / squared(x);
        sum += error;
        squares += error * error;
      }
      const double mean = sum / kDraws,
                   sigma = std::sqrt(std::max(0.0, squares / kDraws - mean * mean) / kDraws);
      EXPECT_LE(mean, omega + 4 * sigma + 1e-6) << levels;
      if (share == hardest) {
        EXPECT_NEAR(mean, omega, 4 * sigma + 1e-3 * omega) << levels;
      }
    }
  }
}

TEST(Qsgd, MatchesExpected8BitError) {
  // With 127 levels of the max norm over 256 elements, the relative squared error is about (3.3 / 127)^2 / 6.
  const auto x = normal_vector(25600);
  const auto codec = compressor({.codec = CodecId::qsgd, .levels = 127, .unbiased = true});
  EXPECT_NEAR(squared_error(x, round_trip(*codec, x, Layout::flat(x.size()))) / squared(x), 9.7e-5, 0.5e-5);
}

TEST(Qsgd, RescalesByTauForContraction) {
  const auto x = normal_vector(300);
  const auto plain =
      round_trip(*compressor({.codec = CodecId::qsgd, .levels = 2, .unbiased = true}), x, Layout::flat(300));
  const auto divided = round_trip(*compressor({.codec = CodecId::qsgd, .levels = 2}), x, Layout::flat(300));
  const double tau = 1 + (std::sqrt(1 + 255.0 / 4) - 1) / 2;
  for (std::size_t i = 0; i < x.size(); ++i) ASSERT_NEAR(divided[i] * tau, plain[i], 1e-5);
  // Seven levels are contractive without rescaling.
  EXPECT_TRUE(bitwise_equal(
      round_trip(*compressor({.codec = CodecId::qsgd, .levels = 7, .unbiased = true}), x, Layout::flat(300)),
      round_trip(*compressor({.codec = CodecId::qsgd, .levels = 7}), x, Layout::flat(300))));
}

TEST(Qsgd, UsesSmallestSufficientBitWidth) {
  const auto size = [](std::uint32_t levels) {
    return compressor({.codec = CodecId::qsgd, .levels = levels})->capacity(Layout::flat(25600)) - 64 - 448;
  };
  EXPECT_EQ(size(1), 25600u / 4);
  EXPECT_EQ(size(2), 25600u / 2);
  EXPECT_EQ(size(7), 25600u / 2);
  EXPECT_EQ(size(8), 25600u);
  EXPECT_EQ(size(127), 25600u);
}

TEST(TernGrad, EqualsQsgdWithOneLevel) {
  const auto x = normal_vector(600);
  EXPECT_TRUE(bitwise_equal(
      round_trip(*compressor({.codec = CodecId::terngrad, .unbiased = true}), x, Layout::flat(600)),
      round_trip(*compressor({.codec = CodecId::qsgd, .levels = 1, .unbiased = true}), x,
                 Layout::flat(600))));
}

TEST(Natural, RoundsToAdjacentPowerOfTwo) {
  auto x = normal_vector(600);
  x[5] = 0;
  x[6] = 0.25f;
  x[7] = -2;
  const auto q = round_trip(*compressor({.codec = CodecId::natural}), x, Layout::flat(600));
  for (std::size_t i = 0; i < x.size(); ++i) {
    if (x[i] == 0) {
      EXPECT_EQ(q[i], 0);
      continue;
    }
    const double lower = std::exp2(std::floor(std::log2(std::abs(static_cast<double>(x[i])))));
    ASSERT_TRUE(std::abs(q[i]) == lower || std::abs(q[i]) == 2 * lower) << x[i] << " " << q[i];
    ASSERT_EQ(std::signbit(q[i]), std::signbit(x[i]));
  }
  EXPECT_EQ(q[6], 0.25f);
  EXPECT_EQ(q[7], -2.0f);
}

TEST(Natural, VarianceIsAtMostOneEighth) {
  // The relative variance peaks at 1/8 for 4/3 times a power of two.
  std::vector<float> x(256, 4.0f / 3);
  const auto codec = compressor({.codec = CodecId::natural});
  double sum = 0;
  for (std::uint64_t seed = 0; seed < 1000; ++seed)
    sum += squared_error(x, round_trip(*codec, x, Layout::flat(256), seed)) / squared(x) / 1000;
  EXPECT_NEAR(sum, 0.125, 0.001);
}

}  // namespace
}  // namespace gossamer::dense_codecs_test
