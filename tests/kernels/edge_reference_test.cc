// Compares kernels/edge_reference.h and extrapolate() with plain definitions.
#include "kernels/edge_reference.h"

#include <algorithm>
#include <cfloat>
#include <deque>
#include <functional>

#include "kernels/codec_header.h"
#include "kernels/codes.h"
#include "kernels/convert.h"
#include "kernels/parallel.h"
#include "kernels/vector.h"
#include "tests/kernels/codec_cases.h"
#include "tests/kernels/edge_cases.h"

namespace gossamer::edge_reference_test {
namespace {

using Bytes = std::vector<std::byte>;
using Floats = std::vector<float>;

constexpr float kInfinity = std::numeric_limits<float>::infinity();

std::vector<Layout> layouts() {
  std::vector<Layout> all = {Layout(), edge_case_layout()};
  for (const std::size_t n : {1u, 65u, 255u, 256u, 257u, 4096u, 4353u}) all.push_back(Layout::flat(n));
  Layout small;
  for (std::size_t t = 0; t < 150; ++t) small.add("t" + std::to_string(t), {t % 50 == 7 ? 600 : t % 11});
  all.push_back(small);
  return all;
}

struct Tile {
  std::size_t first, count;
  std::size_t scale_at, signs_at;  // in a payload
};

std::vector<Tile> tiles_of(const Layout& layout) {
  std::vector<Tile> tiles;
  std::size_t signs_at = 64;
  for (const Tensor& tensor : layout.tensors())
    for (std::size_t first = 0; first < tensor.count; first += 256) {
      const std::size_t count = std::min<std::size_t>(256, tensor.count - first);
      tiles.push_back({tensor.offset + first, count, 64 + 2 * tiles.size(), signs_at});
      signs_at += (count + 63) / 64 * 8;
    }
  for (Tile& tile : tiles) tile.signs_at += (tiles.size() + 31) / 32 * 64;
  return tiles;
}

float scale_in(const Bytes& payload, const Tile& tile) {
  return std::bit_cast<float>(std::uint32_t{load<std::uint16_t>(&payload[tile.scale_at])} << 16);
}

int sign_in(const Bytes& payload, const Tile& tile, std::size_t i) {
  return 1 - 2 * (std::to_integer<int>(payload[tile.signs_at + i / 8]) >> i % 8 & 1);
}

// Rounds to multiples of the smallest power of two for which 32767 steps cover the tile. If `scale` is at
// least 16 such steps, uses 32 times larger ones and returns true.
bool round_tile(std::span<float> tile, double scale) {
  double step = 0x1p-126;
  for (const double value : tile)
    while (std::abs(value) > 32767 * step && step < 0x1p113) step *= 2;
  const bool coarse = scale >= 16 * step;
  if (coarse) step *= 32;
  const long limit = coarse ? 1023 : 32767;
  for (float& value : tile)
    value =
        static_cast<float>(static_cast<double>(std::clamp(std::lrint(value / step), -limit, limit)) * step);
  return coarse;
}

Floats block_rounded(const Layout& layout, Floats x) {
  for (const Tile& tile : tiles_of(layout)) round_tile(std::span(x).subspan(tile.first, tile.count), 0);
  return x;
}

// An edge by its definition, with nothing packed.
struct PlainEdge {
  struct History {
    int level = 0, own = 0, theirs = 0;  // signs are 0 if unknown
    float gain() const { return std::ldexp(level % 2 == 0 ? 1.0f : 1.5f, level / 2); }
  };

  void check_payload(const Bytes& payload, const Floats& x) const {
    for (const Tile& tile : tiles) {
      double products = 0, distances = 0, gains = 0;
      for (std::size_t i = 0, e = tile.first; i < tile.count; ++i, ++e) {
        const double v = x[e] - reference[e], gain = histories[e].gain();
        ASSERT_EQ(sign_in(payload, tile, i), v < 0 ? -1 : 1);
        products += gain * std::abs(v);
        distances += v * v;
        gains += gain * gain;
      }
      const double scale = std::min(std::sqrt(distances / gains), 1.5 * products / gains);
      ASSERT_NEAR(scale_in(payload, tile), scale < 0x1p-80 ? 0 : scale, 0x1p-8 * scale);  // bf16
    }
  }

  // Returns the correction.
  Floats mix(const Bytes& own, const Bytes& theirs, float weight) {
    Floats d(reference.size());
    for (const Tile& tile : tiles) {
      const float scale = (scale_in(own, tile) + scale_in(theirs, tile)) / 2;
      for (std::size_t i = 0, e = tile.first; i < tile.count; ++i, ++e) {
        History& last = histories[e];
        const int q = sign_in(own, tile, i), p = sign_in(theirs, tile, i);
        const int trend = (q * last.own + p * last.theirs) / 2;
        const float size = last.gain() * scale, share = static_cast<float>(3 + trend) / 4;
        reference[e] += size * static_cast<float>((q + p) / 2);
        d[e] = weight * share * (size * static_cast<float>(p) - size * static_cast<float>(q));
        squares += std::pow(double{weight} * share * last.gain() * scale * (p - q), 2);
        last = {std::clamp(last.level + trend, 0, 7), q, p};
      }
      if (!round_tile(std::span(reference).subspan(tile.first, tile.count), scale))
        std::fill_n(&histories[tile.first], tile.count, History{});
    }
    return d;
  }

  std::vector<Tile> tiles;
  Floats reference;
  std::vector<History> histories = std::vector<History>(reference.size());
  double squares = 0;
};

Bytes packed(Stream& stream, const Layout& layout, const Floats& x, std::byte garbage = std::byte{0xa5}) {
  Bytes reference(reference_size(layout), garbage);
  EXPECT_TRUE(pack_reference(stream, layout, x, reference));
  return reference;
}

Floats unpacked(Stream& stream, const Layout& layout, const Bytes& reference) {
  Floats x(layout.size());
  EXPECT_TRUE(unpack_reference(stream, layout, reference, x));
  return x;
}

Bytes signs(Stream& stream, const Layout& layout, const Floats& x, const Bytes& reference) {
  Bytes payload(compressor({.codec = CodecId::sign})->capacity(layout) + 8, std::byte{0xa5});
  payload.resize(encode_signs(stream, layout, x, reference, payload).value());
  return payload;
}

// One end of an edge.
struct End {
  Result<> mix(Stream& stream, const Layout& layout, const Bytes& own, const Bytes& theirs,
               float weight = 0.5f) {
    return mix_signs(stream, layout, {own, theirs, weight, reference, x, {}, x, &squares});
  }

  Floats x;
  Bytes reference;
  double squares = 0;
};

TEST(EdgeReference, RoundsToBlockFloatingPoint) {
  Stream stream;
  const auto check = [&](const Layout& layout, const Floats& x) {
    const Bytes reference = packed(stream, layout, x);
    EXPECT_EQ(reference.size() % 16, 0u);
    EXPECT_TRUE(reference == packed(stream, layout, x, std::byte{0x5a})) << "a byte was not written";
    const Floats values = unpacked(stream, layout, reference);
    EXPECT_TRUE(bitwise_equal(values, block_rounded(layout, x)));
    EXPECT_TRUE(bitwise_equal(unpacked(stream, layout, packed(stream, layout, values)), values));
  };
  for (const Layout& layout : layouts())
    for (std::size_t kind = 0; kind < kEdgeCaseKinds; ++kind) {
      SCOPED_TRACE("size " + std::to_string(layout.size()) + ", kind " + std::to_string(kind));
      check(layout, edge_case_vector(layout.size(), kind, 1, kInfinity));
    }
  // The limits of the range and of a scale, next to rounding ties, in a full and in a partial tile.
  for (const float largest : {FLT_MAX, 32767 * 0x1p113f, FLT_MIN, 32767 * FLT_MIN, 32768 * FLT_MIN, 32767.0f,
                              std::nextafter(32767.0f, kInfinity), 32767.5f, 32768.0f})
    for (const float sign : {1.0f, -1.0f}) {
      SCOPED_TRACE(sign * largest);
      Floats x(300);
      for (std::size_t i = 0; i < x.size(); ++i) x[i] = largest / 32767 * (static_cast<float>(i) / 2 - 70);
      x[3] = x[299] = sign * largest;
      check(Layout::flat(x.size()), x);
    }
}

TEST(EdgeReference, MatchesItsDefinitionAtBothEnds) {
  Stream stream;
  for (const Layout& layout : layouts())
    for (std::size_t kind = 0; kind < kEdgeCaseKinds; ++kind) {
      SCOPED_TRACE("size " + std::to_string(layout.size()) + ", kind " + std::to_string(kind));
      const std::size_t n = layout.size();
      const auto vector = [&](std::uint64_t seed) { return edge_case_vector(n, kind, seed, 0x1p118f); };
      Floats x = vector(1);
      const Floats origin = vector(2);
      Bytes reference = packed(stream, layout, vector(3));
      End other{vector(4), reference};
      PlainEdge plain{tiles_of(layout), unpacked(stream, layout, reference)};
      // The gains rise at first. Later, the models are too close to keep a history.
      for (int exchange = 0; exchange < 30; ++exchange) {
        const Bytes own = signs(stream, layout, x, reference),
                    theirs = signs(stream, layout, other.x, other.reference);
        ASSERT_NO_FATAL_FAILURE(plain.check_payload(own, x));
        const Floats d = plain.mix(own, theirs, 0.3f);
        Floats expected(n), expected_other(n), out(n);
        ASSERT_TRUE(mix_signs(stream, layout, {own, theirs, 0.3f, reference, x, origin, out, nullptr}));
        for (std::size_t i = 0; i < n; ++i) {
          expected[i] = (x[i] - origin[i]) + d[i];
          expected_other[i] = other.x[i] - d[i];
          x[i] += d[i];
        }
        ASSERT_TRUE(other.mix(stream, layout, theirs, own, 0.3f));
        ASSERT_TRUE(bitwise_equal(unpacked(stream, layout, reference), plain.reference));
        ASSERT_TRUE(bitwise_equal(unpacked(stream, layout, other.reference), plain.reference));
        ASSERT_TRUE(bitwise_equal(out, expected));
        ASSERT_TRUE(other.x == expected_other);
        ASSERT_NEAR(other.squares, plain.squares, 1e-12 * plain.squares);
      }
    }
}

TEST(EdgeReference, RoundsOfHeldPayloadsMatchTheDefinition) {
  using Schedule = std::vector<std::vector<std::size_t>>;  // the edges of each hop
  ThreadedStream stream(2);
  for (const Layout& layout : layouts())
    for (const Schedule& schedule : {Schedule{{0}, {1}, {2}}, Schedule{{0}, {0}, {1}, {0}},
                                     Schedule{{0, 1}, {0, 1}}, Schedule{{}, {2}, {}}, Schedule(1)}) {
      const std::size_t n = layout.size();
      std::vector<Bytes> references(3, packed(stream, layout, normal_vector(n, 1)));
      std::vector<PlainEdge> plain(3, {tiles_of(layout), unpacked(stream, layout, references[0])});
      for (std::uint64_t round = 0; round < 4; ++round) {
        const Floats origin = normal_vector(n, 2 + round / 2);
        Floats snapshot = origin, x = origin, expected(n);
        std::deque<Bytes> payloads;
        std::vector<HeldExchange> held;
        double expected_squares = 0, squares = 0;
        std::uint32_t hop = 0;
        for (; hop < schedule.size(); ++hop) {
          const std::vector<HeldExchange> earlier = held;
          Floats sum(n);
          for (const std::size_t edge : schedule[hop]) {
            const Bytes& theirs =
                payloads.emplace_back(signs(stream, layout, normal_vector(n, 9 + edge), references[edge]));
            Bytes& own = payloads.emplace_back(theirs.size());
            ASSERT_TRUE(encode_hop(stream, layout, {snapshot, earlier, hop}, references[edge], own));
            ASSERT_NO_FATAL_FAILURE(plain[edge].check_payload(own, x));
            std::ranges::transform(sum, plain[edge].mix(own, theirs, 0.3f), sum.begin(), std::plus());
            held.push_back({own.data(), theirs.data(), references[edge].data(), 0.3f, hop});
          }
          for (std::size_t i = 0; i < n; ++i) {
            expected[i] = (x[i] - origin[i]) + sum[i];
            x[i] += sum[i];
            expected_squares += double{sum[i]} * sum[i];
          }
        }
        const auto in_place = round % 2 == 1 ? std::optional<std::uint64_t>(7) : std::nullopt;
        ASSERT_TRUE(finish_round(stream, layout, {snapshot, held, hop - 1, in_place}, &squares));
        ASSERT_TRUE(snapshot == (in_place ? x : expected));
        ASSERT_NEAR(squares, expected_squares, 1e-6 * expected_squares);
        for (std::size_t edge = 0; edge < plain.size(); ++edge)
          ASSERT_TRUE(bitwise_equal(unpacked(stream, layout, references[edge]), plain[edge].reference));
      }
    }
}

TEST(EdgeReference, MixesPersistentDifferencesAndLeavesEqualWeights) {
  Stream stream;
  const Layout layout = Layout::flat(32 * 256);
  const Floats start = normal_vector(layout.size());
  End a{start, packed(stream, layout, start)}, b = a;
  const auto exchange = [&] {
    const Bytes own = signs(stream, layout, a.x, a.reference),
                theirs = signs(stream, layout, b.x, b.reference);
    EXPECT_EQ(own.size(), 64u + 32 * 34);
    EXPECT_TRUE(a.mix(stream, layout, own, theirs) && b.mix(stream, layout, theirs, own));
  };
  constexpr float kUpdate = 0.1f;
  for (int step = 0; step < 100; ++step) {
    for (std::size_t i = 0; i < start.size(); i += 64) a.x[i] += kUpdate, b.x[i] -= kUpdate / 2;
    exchange();
  }
  // With one step size per tile, these weights would end dozens of updates apart.
  for (std::size_t i = 0; i < start.size(); i += 64) ASSERT_NEAR(a.x[i], b.x[i], 5 * kUpdate);

  for (int step = 0; step < 200; ++step) exchange();
  for (std::size_t i = 0; i < start.size(); ++i) {
    ASSERT_TRUE(i % 64 == 0 || (a.x[i] == start[i] && b.x[i] == start[i])) << i;
    ASSERT_NEAR(a.x[i], b.x[i], 0x1p-7) << "closer than a step of a reference with a history";
  }
}

TEST(EdgeReference, DoesNotDependOnThreadsOrSlices) {
  Layout layout = edge_case_layout();
  layout.add("large", {50'001});
  const Floats start = normal_vector(layout.size(), 1), x = normal_vector(layout.size(), 2),
               y = normal_vector(layout.size(), 3);
  const auto exchange = [&](Stream& stream, std::size_t begin, std::size_t end) {
    const Layout slice = layout.slice(begin, end - begin);
    const auto part = [&](const Floats& all) { return Floats(all.data() + begin, all.data() + end); };
    End local{part(x), packed(stream, slice, part(start))};
    EXPECT_TRUE(local.mix(stream, slice, signs(stream, slice, local.x, local.reference),
                          signs(stream, slice, part(y), local.reference)));
    return local;
  };
  Stream serial;
  ThreadedStream threads(3);
  const End whole = exchange(serial, 0, layout.size()), threaded = exchange(threads, 0, layout.size());
  EXPECT_TRUE(bitwise_equal(threaded.x, whole.x));
  EXPECT_TRUE(threaded.reference == whole.reference);
  EXPECT_EQ(threaded.squares, whole.squares);

  const Floats reference = unpacked(threads, layout, whole.reference);
  for (std::size_t begin = 0, end = 0; begin < layout.size(); begin = end) {
    end = next_split_point({.codec = CodecId::sign}, layout, begin + 7000);
    const End part = exchange(serial, begin, end);
    EXPECT_TRUE(bitwise_equal(part.x, std::span(whole.x).subspan(begin, end - begin)));
    EXPECT_TRUE(bitwise_equal(unpacked(serial, layout.slice(begin, end - begin), part.reference),
                              std::span(reference).subspan(begin, end - begin)));
  }
}

template <class T>
void expect_error(const Result<T>& result, Errc code, const std::string& text) {
  ASSERT_FALSE(result) << text;
  EXPECT_EQ(result.error().code, code) << result.error().message;
  EXPECT_NE(result.error().message.find(text), std::string::npos) << result.error().message;
}

TEST(EdgeReference, NamesTheTensorThatDiverged) {
  Stream stream;
  const Layout layout = edge_case_layout();
  const Bytes reference = packed(stream, layout, normal_vector(layout.size()));
  Bytes output(reference.size());
  for (const std::size_t element : {5u, 290u})
    for (const float value : {kInfinity, -kInfinity, std::nanf(""), 0x1p121f}) {
      Floats x(layout.size());
      x[layout.tensors()[5].offset + element] = value;
      const std::string where = "element " + std::to_string(element) + " of tensor 'tiles'";
      expect_error(encode_signs(stream, layout, x, reference, output), Errc::diverged, where);
      if (!std::isfinite(value))
        expect_error(pack_reference(stream, layout, x, output), Errc::diverged, where);
    }
}

TEST(EdgeReference, ReportsOverflow) {
  Stream stream;
  for (const std::size_t n : {3u, 256u}) {
    const Layout layout = Layout::flat(n);
    const Bytes zeros(reference_size(layout));
    const Bytes up = signs(stream, layout, Floats(n, 0x1p119f), zeros),
                down = signs(stream, layout, Floats(n, -0x1p119f), zeros);
    End end{Floats(n), packed(stream, layout, Floats(n, FLT_MAX))};
    expect_error(End(end).mix(stream, layout, up, up), Errc::diverged, "overflows");
    expect_error(End(end).mix(stream, layout, up, down, 1e6f), Errc::diverged, "overflows");
    EXPECT_TRUE(end.mix(stream, layout, down, down, 1e6f));
    EXPECT_EQ(end.squares, 0);
  }
}

TEST(EdgeReference, UnpacksOnlyFiniteValues) {
  Stream stream;
  for (const std::size_t n : {3u, 256u}) {
    const Layout layout = Layout::flat(n);
    const Bytes zeros(reference_size(layout));
    Floats x(n);
    for (const std::size_t size : {std::size_t{0}, zeros.size() - 1, zeros.size() + 16})
      expect_error(unpack_reference(stream, layout, Bytes(size), x), Errc::corrupt, "bytes");
    for (int exponent = 0; exponent < 256; ++exponent)
      for (const int code : {0, 1, -300, 32767, -32768}) {
        const Bytes bytes = with_word(with_word(zeros, 4, static_cast<std::int16_t>(code)), 2 * n,
                                      static_cast<std::uint8_t>(exponent));
        const auto done = unpack_reference(stream, layout, bytes, x);
        EXPECT_TRUE(all_finite(x));
        if (exponent < 255 && std::abs(std::ldexp(code, exponent - 127)) <= FLT_MAX)
          EXPECT_TRUE(done) << exponent << " " << code;
        else
          expect_error(done, Errc::corrupt, "NaN or infinite");
      }
  }
}

TEST(EdgeReference, ValidatesPayloads) {
  Stream stream;
  const Layout layout = edge_case_layout();
  const auto codec = compressor({.codec = CodecId::sign});
  const End start{normal_vector(layout.size(), 1), packed(stream, layout, normal_vector(layout.size(), 2))};
  const Bytes valid = signs(stream, layout, start.x, start.reference);
  for (const Bytes& payload : {Bytes(), Bytes(valid.begin(), valid.end() - 1), Bytes(valid.size() + 1),
                               encoded(*codec, start.x, layout)})
    expect_error(End(start).mix(stream, layout, valid, payload), Errc::corrupt, "sign payload");
  for (std::size_t at = 0; at < valid.size(); ++at) {
    const Bytes payload = with_word(valid, at, std::uint8_t{0xff});
    PlainEdge plain{tiles_of(layout), unpacked(stream, layout, start.reference)};
    bool acceptable = payload == valid || at >= kCodecHeaderSize || at / 8 == offsetof(CodecHeader, seed) / 8;
    for (const Tile& tile : plain.tiles) acceptable &= scale_in(payload, tile) >= 0;
    End first = start, second = start;
    ASSERT_EQ(first.mix(stream, layout, valid, payload).has_value(), acceptable) << at;
    ASSERT_EQ(second.mix(stream, layout, payload, valid).has_value(), acceptable) << at;
    End third = start;
    Bytes copy(payload.size());
    const HeldExchange held[] = {{valid.data(), payload.data(), third.reference.data(), 0.5f}};
    ASSERT_EQ(hold_signs(stream, layout, payload, copy).has_value(), acceptable) << at;
    ASSERT_EQ(finish_round(stream, layout, {third.x, held}, &third.squares).has_value(), acceptable) << at;
    // Bits beyond the end of a tile must not count.
    if (acceptable) plain.mix(valid, payload, 0.5f);
    for (const End& end : {first, second, third}) {
      EXPECT_TRUE(bitwise_equal(unpacked(stream, layout, end.reference), plain.reference));
      EXPECT_NEAR(end.squares, plain.squares, 1e-12 * plain.squares);
    }
  }
  for (const int scale : {0x7b81, 0x7f80, 0x7fc0}) {  // above 2^120, infinite and NaN
    const Bytes payload = with_word(valid, kCodecHeaderSize + 2, static_cast<std::uint16_t>(scale));
    expect_error(End(start).mix(stream, layout, valid, payload), Errc::corrupt, "scale 1 is");
  }
}

// A vector with segments of all formats, some of which are null. Each element has four bytes of room.
struct Segmented {
  Segmented(const Floats& values, std::size_t period) : memory(values.size()) {
    for (std::size_t i = 0, offset = 0; offset < values.size(); offset += segments.back().count, ++i) {
      const std::size_t count = std::min(i % period == 1 ? 2500 : 1 + i % 37, values.size() - offset);
      segments.push_back({i % 20 == 3 ? nullptr : &memory[offset], offset, count, FloatType(i % 3)});
    }
    Stream stream;
    write_view(stream, values, view());
  }
  VectorView view() { return segments.empty() ? VectorView(memory) : VectorView(segments); }
  Floats read() {
    Stream stream;
    Floats values(memory.size());
    read_view(stream, view(), values);
    return values;
  }

  Floats memory;
  std::vector<VectorSegment> segments;
};

TEST(AddAndCopy, MatchesItsDefinitionForAnySegments) {
  constexpr std::size_t kCount = 40'000;
  const Floats model = normal_vector(kCount, 1), correction = normal_vector(kCount, 2);
  Segmented x(model, 7), other(correction, 11), updated(model, 7), expected(model, 7),
      expected_copy(correction, 11);
  ThreadedStream stream(2);
  Floats sum = x.read();
  std::ranges::transform(sum, other.read(), sum.begin(), std::plus());
  write_view(stream, sum, expected.view(), 17);
  write_view(stream, expected.read(), expected_copy.view());

  update_view(stream, 1, other.view(), updated.view(), 17);
  add_and_copy(stream, x.view(), other.view(), 17);
  EXPECT_TRUE(bitwise_equal(updated.memory, expected.memory));
  EXPECT_TRUE(bitwise_equal(x.memory, expected.memory));
  EXPECT_TRUE(bitwise_equal(other.memory, expected_copy.memory));
}

TEST(Extrapolate, MatchesItsDefinitionForAnySegments) {
  constexpr std::size_t kCount = 40'000;
  Floats now = normal_vector(kCount, 1), before = normal_vector(kCount, 2);
  const float special[] = {kInfinity, std::nanf(""), 60000, -60000, 3.3e38f, -3.3e38f, 1.7e38f};
  for (std::size_t i = 0; i < kCount; i += 5) now[i] = special[i % 7];
  for (std::size_t i = 0; i < kCount; i += 4) before[i] = special[i / 7 % 7];
  ThreadedStream stream(2);
  for (const float factor : {0.0f, 0.9f})
    for (int flat = 0; flat < 4; ++flat) {
      Segmented x(now, 7), previous(before, 11), expected(before, 11);
      if (flat & 1) x.segments.clear(), x.memory = now;
      if (flat & 2)
        for (Segmented* vector : {&previous, &expected}) vector->segments.clear(), vector->memory = before;
      const Floats a = x.read(), b = previous.read();
      Floats values(kCount);
      for (std::size_t i = 0; i < kCount; ++i) values[i] = a[i] + factor * (a[i] - b[i]);
      write_view(stream, values, expected.view());
      values = expected.read();
      for (std::size_t i = 0; i < kCount; ++i)
        if (!std::isfinite(values[i])) values[i] = a[i];
      write_view(stream, values, expected.view());

      std::uint32_t max_bits[2] = {};
      const ExtrapolatedRange ranges[] = {
          {0, 1, factor}, {1, 4, factor, max_bits}, {5, kCount - 5, factor, max_bits + 1}};
      extrapolate(stream, ranges, x.view(), previous.view());
      EXPECT_EQ(float_of(max_bits[0]),
                std::max({std::abs(a[1]), std::abs(a[2]), std::abs(a[3]), std::abs(a[4])}));
      EXPECT_TRUE(std::isnan(float_of(max_bits[1])));
      EXPECT_TRUE(bitwise_equal(previous.memory, expected.memory)) << factor << " " << flat;
      EXPECT_TRUE(bitwise_equal(x.read(), a));
    }
}

}  // namespace
}  // namespace gossamer::edge_reference_test
