// Dense codecs (casts, quantizers and sign), built on the tiles in kernels/tiles.h.
//
// The decoder validates the length, header and scales before using a payload. Values need validation only for
// fp32 and bf16, because all other codes decode to finite numbers (kernels/codes.h).
#include <algorithm>
#include <atomic>
#include <chrono>
#include <cmath>

#include "base/check.h"
#include "kernels/chunks.h"
#include "kernels/codecs.h"
#include "kernels/codes.h"
#include "kernels/draws.h"
#include "kernels/parallel.h"
#include "kernels/quantizer.h"
#include "kernels/reduce.h"
#include "kernels/store_policy.h"
#include "kernels/tile_payload.h"
#include "kernels/vector.h"
#include "kernels/wire.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kGrainTiles = 64;  // minimum per parallel task: 16,384 elements

class TileCodec final : public Compressor {
 public:
  TileCodec(const CompressionOptions& options, const Kernels& kernels)
      : format_(options), options_(format_.options), quantizer_(options_.quantizer), kernels_(kernels) {}

  std::string_view name() const override { return codec_name(format_.codec); }
  CodecId codec() const override { return format_.codec; }

  CodecTraits traits() const override {
    const bool exact = quantizer_.code == Code::f32;
    return {.seeded = uses_rng(quantizer_.code),
            .unbiased = exact || quantizer_.code == Code::natural || is_dithered(quantizer_.code) ||
                        (is_stochastic(quantizer_.code) && options_.unbiased),
            .linear = exact};
  }

  std::size_t capacity(const Layout& layout) const override { return format_.size_of(format_.table(layout)); }

  double contraction(const Layout& layout) const override {
    // Use the worst chunk, because a vector may be concentrated in it.
    double worst = 1;
    const ChunkTable chunks = format_.table(layout);
    for (const Chunk& chunk : chunks.chunks())
      worst = std::min(worst, std::max(0.0, contraction_of(options_, chunk.count)));
    return worst;
  }

  Result<> mix(Stream& stream, std::span<const MixedPayload> payloads, const Layout& layout,
               const MixInto& into) const override;

 private:
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;

  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override {
    const ChunkTable chunks = format_.table(layout);
    // Unscaled payloads may contain NaN or infinity. If the output is overwritten anyway, check the result
    // instead, which saves a pass over the payloads.
    const bool floats = !has_scale(quantizer_.code);
    const bool check_output =
        floats && (into.target == DecodeTo::assign || into.target == DecodeTo::difference);
    for (const WeightedPayload& payload : payloads) {
      GOSSAMER_TRY(format_.check(payload.encoded, layout, chunks));
      if (floats && !check_output && !values_are_finite(stream, payload.encoded, layout, chunks))
        return format_.non_finite();
    }
    std::atomic<bool> valid = true;

    const std::size_t touched = (4 * payloads.size() + 8) * layout.size();
    const bool streaming = touched >= kStreamingBytes;
    parallel_for(stream, chunks.tiles(), kGrainTiles, [&](std::uint64_t begin, std::uint64_t end) {
      std::vector<CodedTiles> from(payloads.size());
      for_each_chunk_range(
          chunks.chunks(), &Chunk::first_tile, begin, end,
          [&](const Chunk& chunk, std::uint64_t tile, std::uint64_t tiles) {
            for (std::size_t p = 0; p < payloads.size(); ++p)
              from[p] = tiles_of(payloads[p].encoded, payloads[p].weight, chunks, chunk, tile);
            const std::size_t first = tile * kTile,
                              count = std::min<std::size_t>(tiles * kTile, chunk.count - first);
            if (kernels_.decode(tiles_into(into, chunk.first + first, count, format_.quantizer_of(chunk),
                                           from, streaming)) >= kInfinityBits)
              valid = false;
          });
    });
    if (check_output && !valid) {
      for (const WeightedPayload& payload : payloads)
        if (!values_are_finite(stream, payload.encoded, layout, chunks)) return format_.non_finite();
    }
    return {};
  }

  // Returns the address of a tile's scale, or null for unscaled formats.
  template <class Byte>
  Byte* scale_of(Byte* payload, const ChunkTable& chunks, const Chunk& chunk, std::uint64_t tile) const {
    return has_scale(quantizer_.code) ? payload + format_.scale_at(chunks, chunk, tile) : nullptr;
  }

  CodedTiles tiles_of(std::span<const std::byte> payload, float weight, const ChunkTable& chunks,
                      const Chunk& chunk, std::uint64_t tile) const {
    return {.codes = payload.data() + format_.codes_at(chunks) + chunk.codes +
                     tile * tile_stride(chunk.code(quantizer_.code), kTile),
            .scales = scale_of(payload.data(), chunks, chunk, tile),
            .one_scale = options_.one_scale,
            .weight = weight};
  }

  double mix_parts(Stream& stream, std::span<const MixedPayload> payloads, const ChunkTable& chunks,
                   const MixInto& into) const;
  float measure(Stream& stream, const EncodeInput& input, const Chunk& chunk) const;
  bool values_are_finite(Stream& stream, std::span<const std::byte> encoded, const Layout& layout,
                         const ChunkTable& chunks) const;

  const TilePayload format_;
  const TileOptions& options_;
  const Quantizer quantizer_;
  const Kernels& kernels_;
};

// Returns the norm, maximum or mean magnitude of a whole chunk. If an element is non-finite or too large,
// returns its magnitude instead.
float TileCodec::measure(Stream& stream, const EncodeInput& input, const Chunk& chunk) const {
  const std::size_t parts = (chunk.count + kSumChunk - 1) / kSumChunk;
  std::vector<double> sums(parts);
  std::vector<std::uint32_t> max_bits(parts);
  parallel_for(stream, parts, 4, [&](std::uint64_t begin, std::uint64_t end) {
    alignas(64) float buffer[kSumChunk];
    for (std::uint64_t p = begin; p < end; ++p) {
      const std::size_t first = chunk.first + p * kSumChunk,
                        length = std::min(kSumChunk, chunk.count - p * kSumChunk);
      const float* v = input.x.data() + first;
      if (input.source != EncodeOf::plain) {
        for (std::size_t i = 0; i < length; ++i)
          buffer[i] = source_of(input.source, input.x.data(), input.memory.data(), first + i);
        v = buffer;
      }
      max_bits[p] = kernels_.largest(v, nullptr, length);
      if (quantizer_.code == Code::sign) sums[p] = kernels_.sum(SumOf::magnitudes, v, nullptr, length);
      if (quantizer_.norm == Norm::two) sums[p] = kernels_.sum(SumOf::products, v, v, length);
    }
  });
  const std::uint32_t largest = *std::max_element(max_bits.begin(), max_bits.end());
  if (largest >= kTooLargeBits) return float_of(largest);
  const double sum = sum_of_chunks(parts, [&](std::size_t p) { return sums[p]; });
  if (quantizer_.code == Code::sign) return static_cast<float>(sum / static_cast<double>(chunk.count));
  return quantizer_.norm == Norm::two ? static_cast<float>(std::sqrt(sum)) : float_of(largest);
}

Result<std::size_t> TileCodec::encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                             std::uint64_t seed, std::span<std::byte> encoded) const {
  const ChunkTable chunks = format_.table(layout);
  const std::size_t size = format_.size_of(chunks);
  GOSSAMER_CHECK(encoded.size() >= size, "the output buffer is smaller than capacity()");
  std::byte* const codes = encoded.data() + format_.codes_at(chunks);
  const std::uint64_t key = draw_key(seed);
  const auto rejected = [&] { return encode_error(name(), input, layout, 0, layout.size()); };

  std::vector<float> measures(options_.one_scale ? chunks.chunks().size() : 0);
  for (std::size_t c = 0; c < measures.size(); ++c) {
    measures[c] = measure(stream, input, chunks.chunks()[c]);
    const Scaling scaling = scaling_of(quantizer_for(options_, chunks.chunks()[c].count), measures[c]);
    if (!valid_scale(quantizer_.code, scaling.scale)) return rejected();
    store(scaling.scale, scale_of(encoded.data(), chunks, chunks.chunks()[c], 0));
  }

  const bool exceeds_cache = 4 * layout.size() >= kStreamingBytes;
  StorePolicy* const policy =
      !exceeds_cache && size >= StorePolicy::kMinBytes ? &stream.scratch<StorePolicy>() : nullptr;
  const bool streaming = policy ? policy->non_temporal() : exceeds_cache;
  const auto start = std::chrono::steady_clock::now();

  std::atomic<bool> fits = true;
  parallel_for(stream, chunks.tiles(), kGrainTiles, [&](std::uint64_t begin, std::uint64_t end) {
    for_each_chunk_range(chunks.chunks(), &Chunk::first_tile, begin, end,
                         [&](const Chunk& chunk, std::uint64_t tile, std::uint64_t tiles) {
                           if (!fits.load(std::memory_order_relaxed)) return;
                           const std::size_t first = tile * kTile, at = chunk.first + first;
                           const auto from_element = [at](auto vector) {
                             return vector.empty() ? nullptr : vector.data() + at;
                           };
                           EncodeTiles job{.quantizer = format_.quantizer_of(chunk),
                                           .source = input.source,
                                           .x = from_element(input.x),
                                           .memory = from_element(input.memory),
                                           .reconstructed = from_element(input.reconstructed),
                                           .count = std::min<std::size_t>(tiles * kTile, chunk.count - first),
                                           .first_tile = chunk.skipped_tiles + tile,
                                           .key = key,
                                           .chunk = chunk.number,
                                           .codes = codes + chunk.codes +
                                                    tile * tile_stride(chunk.code(quantizer_.code), kTile),
                                           .streaming = streaming};
                           if (options_.one_scale)
                             job.measure =
                                 measures[static_cast<std::size_t>(&chunk - chunks.chunks().data())];
                           else
                             job.scales = scale_of(encoded.data(), chunks, chunk, tile);
                           if (!kernels_.encode(job)) fits = false;
                         });
  });
  if (!fits) return rejected();
  if (policy)
    policy->record(((std::chrono::steady_clock::now() - start) / static_cast<double>(size)).count());

  format_.write_header_and_padding(layout, chunks, encoded);
  return size;
}

// Returns |d|^2. All intermediate values of a part stay in the L1 cache.
double TileCodec::mix_parts(Stream& stream, std::span<const MixedPayload> payloads, const ChunkTable& chunks,
                            const MixInto& into) const {
  std::vector<double> squares(chunks.parts());
  parallel_for(stream, squares.size(), kGrainSize / kSumChunk, [&](std::uint64_t begin, std::uint64_t end) {
    alignas(64) float own[kSumChunk], d[kSumChunk];
    std::vector<CodedTiles> from(payloads.size());
    const auto mix_part = [&](const Chunk& chunk, std::uint64_t part) {
      const std::size_t first = chunk.first + part * kSumChunk, tile = part * kSumChunk / kTile,
                        count = std::min(kSumChunk, chunk.count - part * kSumChunk);
      const Quantizer quantizer = format_.quantizer_of(chunk);
      if (!into.own.empty()) {
        const CodedTiles tiles = tiles_of(into.own, 1, chunks, chunk, tile);
        kernels_.decode({.quantizer = quantizer,
                         .target = DecodeTo::assign,
                         .from = {&tiles, 1},
                         .count = count,
                         .out = own});
      }
      for (std::size_t p = 0; p < payloads.size(); ++p)
        from[p] = tiles_of(payloads[p].encoded, static_cast<float>(payloads[p].weight), chunks, chunk, tile);
      kernels_.decode({.quantizer = quantizer,
                       .target = DecodeTo::difference,
                       .from = from,
                       .count = count,
                       .local = into.own.empty() ? into.x.data() + first : own,
                       .out = d});
      squares[chunk.first_part + part] = kernels_.sum(SumOf::products, d, d, count);

      WeightedVector terms[3];
      std::size_t used = 0;
      if (!into.x.empty()) terms[used++] = {1, into.x.subspan(first, count)};
      if (!into.origin.empty()) terms[used++] = {-1, into.origin.subspan(first, count)};
      terms[used++] = {1, {d, count}};
      kernels_.weighted_sum({terms, used}, 0, into.out.data() + first, count, false);
    };
    for_each_chunk_range(chunks.chunks(), &Chunk::first_part, begin, end,
                         [&](const Chunk& chunk, std::uint64_t first, std::uint64_t parts) {
                           for (std::uint64_t part = first; part < first + parts; ++part)
                             mix_part(chunk, part);
                         });
  });
  return sum_of_chunks(squares.size(), [&](std::size_t part) { return squares[part]; });
}

Result<> TileCodec::mix(Stream& stream, std::span<const MixedPayload> payloads, const Layout& layout,
                        const MixInto& into) const {
  if (!into.wide.empty()) return Compressor::mix(stream, payloads, layout, into);
  const ChunkTable chunks = format_.table(layout);
  for (const MixedPayload& payload : payloads) GOSSAMER_TRY(format_.check(payload.encoded, layout, chunks));

  double moved = 0;
  if (quantizer_.code == Code::f32 && into.own.empty() && into.origin.empty()) {
    std::vector<WeightedVector> others;
    for (const auto& [encoded, weight] : payloads)
      others.push_back(
          {static_cast<float>(weight), {reinterpret_cast<const float*>(encoded.data()), layout.size()}});
    moved = gossamer::mix(stream, others, into.x, into.out).value_or(HUGE_VAL);
  } else {
    moved = mix_parts(stream, payloads, chunks, into);
  }
  if (into.squared_norm != nullptr) *into.squared_norm += moved;
  if (std::isfinite(moved)) return {};
  for (const MixedPayload& payload : payloads)
    if (!has_scale(quantizer_.code) && !values_are_finite(stream, payload.encoded, layout, chunks))
      return format_.non_finite();
  return fail(Errc::diverged, "the difference to a neighbour's model overflows fp32");
}

bool TileCodec::values_are_finite(Stream& stream, std::span<const std::byte> encoded, const Layout& layout,
                                  const ChunkTable& chunks) const {
  std::atomic<bool> finite = true;
  const std::byte* const values = encoded.data() + format_.codes_at(chunks);
  parallel_for(stream, layout.size(), kGrainTiles * kTile, [&](std::uint64_t begin, std::uint64_t end) {
    const std::size_t width = code_bits(quantizer_.code) / 8;
    if (kernels_.largest_coded(quantizer_.code, values + begin * width, end - begin) >= kInfinityBits)
      finite = false;
  });
  return finite;
}

}  // namespace

std::unique_ptr<Compressor> make_tile_codec(const CompressionOptions& options, const Kernels& kernels) {
  return std::make_unique<TileCodec>(options, kernels);
}

}  // namespace gossamer
