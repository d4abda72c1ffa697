#include "kernels/compressor.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/check.h"
#include "kernels/codecs.h"
#include "kernels/tile_payload.h"
#include "kernels/vector.h"

namespace gossamer {

Result<std::size_t> Compressor::encode_from(Stream& stream, const EncodeInput& input, const Layout& layout,
                                            std::uint64_t seed, std::span<std::byte> encoded) const {
  const auto fits = [&](auto vector, bool used) { return vector.size() == (used ? layout.size() : 0); };
  GOSSAMER_CHECK(stream.kind() == memory(), "the stream and the codec must use the same device");
  GOSSAMER_CHECK(fits(input.x, true), "the input size must match the layout");
  GOSSAMER_CHECK(fits(input.memory, input.source != EncodeOf::plain), "wrong replica or residual size");
  GOSSAMER_CHECK(fits(input.reconstructed, input.source == EncodeOf::feedback),
                 "wrong size of `reconstructed`");
  if (input.wide.empty() || widens()) return encode_vector(stream, input, layout, seed, encoded);
  GOSSAMER_TRY_ASSIGN(const std::size_t used,
                      encode_vector(stream, {input.source, input.x, input.memory, input.reconstructed},
                                    layout, seed, encoded));
  const MixedPayload own{encoded.first(used), input.wide_weight};
  GOSSAMER_TRY(mix(stream, {&own, 1}, layout, {.wide = input.wide}));
  return used;
}

Result<> Compressor::mix(Stream& stream, std::span<const MixedPayload> payloads, const Layout& layout,
                         const MixInto& into) const {
  GOSSAMER_CHECK(into.wide.size() == layout.size() && into.origin.empty(), "expected an fp64 accumulator");
  for (const MixedPayload& payload : payloads) {
    const WeightedPayload one{payload.encoded};
    GOSSAMER_TRY(decode(stream, {&one, 1}, layout,
                        {.target = DecodeTo::wide, .wide = into.wide, .wide_weight = payload.weight}));
  }
  if (!into.out.empty())
    add_correction(stream, {.wide = into.wide, .step = into.step}, into.x, into.out, into.squared_norm);
  return {};
}

Result<> Compressor::decode(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                            const DecodeInto& into) const {
  const auto fits = [&](auto vector, bool used) { return vector.size() == (used ? layout.size() : 0); };
  GOSSAMER_CHECK(stream.kind() == memory(), "the stream and the codec must use the same device");
  GOSSAMER_CHECK(fits(into.out, into.target != DecodeTo::wide), "the output size must match the layout");
  GOSSAMER_CHECK(fits(into.local, into.target == DecodeTo::difference || into.target == DecodeTo::replica),
                 "wrong size of `local`");
  GOSSAMER_CHECK(fits(into.sum, into.target == DecodeTo::replica), "wrong size of `sum`");
  GOSSAMER_CHECK(fits(into.wide, into.target == DecodeTo::wide), "wrong size of `wide`");
  GOSSAMER_CHECK(payloads.size() == 1 || (into.target != DecodeTo::replica && into.target != DecodeTo::wide),
                 "this target requires exactly one payload");
  return decode_payloads(stream, payloads, layout, into);
}

std::size_t keep_count(double ratio, std::size_t count) {
  const double k = std::floor(ratio * static_cast<double>(count));
  // The product may have been rounded up past `count`.
  return k < 1 ? 1 : std::min(static_cast<std::size_t>(k), count);
}

std::size_t next_split_point(const CompressionOptions& options, const Layout& layout, std::size_t from) {
  switch (options.codec) {
    case CodecId::none:
    case CodecId::bf16: return std::min(from, layout.size());
    case CodecId::top_k:
    case CodecId::random_k:
    case CodecId::threshold:
    case CodecId::low_rank: return layout.size();
    default: break;
  }
  if (options.one_scale) return layout.size();
  const ChunkTable table = TilePayload(options).table(layout);
  for (const Chunk& chunk : table.chunks()) {
    const std::size_t end = chunk.first + chunk.count;
    if (from > end) continue;
    const std::size_t point = chunk.first + tile_count(from - chunk.first) * kTile;
    // A remainder shorter than a tile would get a different quantizer.
    return point + kTile <= end ? point : end;
  }
  return layout.size();
}

Result<std::unique_ptr<Compressor>> make_compressor(const CompressionOptions& options,
                                                    const Kernels* kernels) {
  const Kernels& implementation = kernels == nullptr ? best_kernels() : *kernels;
  const Scope scope = options.scope;
  if (scope != Scope::tensor && scope != Scope::model)
    return fail(Errc::invalid_argument, "compression.scope must be tensor or model");

  const CodecId codec = options.codec;
  const bool sparse = codec == CodecId::top_k || codec == CodecId::random_k;
  if (sparse && !(options.ratio > 0 && options.ratio <= 1))
    return fail(Errc::invalid_argument,
                fmt::format("compression.ratio is {}; it must be above 0 and at most 1", options.ratio));
  if (codec == CodecId::qsgd && (options.levels < 1 || options.levels > 127))
    return fail(Errc::invalid_argument,
                fmt::format("the number of levels is {}; it must be in [1, 127]", options.levels));
  const bool can_be_unbiased = codec == CodecId::none || codec == CodecId::random_k ||
                               codec == CodecId::qsgd || codec == CodecId::terngrad;
  if (options.unbiased && !can_be_unbiased)
    return fail(Errc::invalid_argument,
                "compression.unbiased is supported only by random-k, qsgd and terngrad");
  if (options.one_scale && codec != CodecId::qsgd && codec != CodecId::sign)
    return fail(Errc::invalid_argument, "compression.scales: single is supported only by qsgd and sign");

  if (codec == CodecId::threshold && !(options.threshold >= 0x1p-80 && options.threshold <= 0x1p120))
    return fail(Errc::invalid_argument,
                fmt::format("compression.threshold is {}; it must be in [2^-80, 2^120]", options.threshold));
  const bool sparsifies = sparse || codec == CodecId::threshold;
  if (!sparsifies && options.values != CodecId::none)
    return fail(Errc::invalid_argument,
                "compression.values is supported only by top-k, threshold and random-k");
  switch (options.values) {
    case CodecId::none:
    case CodecId::fp16:
    case CodecId::bf16:
    case CodecId::fp8:
    case CodecId::int8:
    case CodecId::int4:
    case CodecId::natural: break;
    default:
      return fail(Errc::invalid_argument,
                  "compression.values must be none, fp16, bf16, fp8, int8, int4 or natural");
  }

  if (codec == CodecId::dither8 && scope == Scope::model)
    return fail(Errc::invalid_argument,
                "compression.scope must be tensor for dither8, whose precision depends on the tensor");
  if (codec == CodecId::low_rank) {
    if (scope == Scope::model)
      return fail(Errc::invalid_argument,
                  "compression.scope must be tensor for low-rank, which factorizes each matrix separately");
    if (options.rank < 1 || options.rank > kRankMax)
      return fail(Errc::invalid_argument,
                  fmt::format("compression.rank is {}; it must be in [1, {}]", options.rank, kRankMax));
  }

  switch (codec) {
    case CodecId::none:
    case CodecId::fp16:
    case CodecId::bf16:
    case CodecId::fp8:
    case CodecId::int8:
    case CodecId::int4:
    case CodecId::qsgd:
    case CodecId::terngrad:
    case CodecId::sign:
    case CodecId::dither8:
    case CodecId::natural: return make_tile_codec(options, implementation);
    case CodecId::top_k:
    case CodecId::random_k:
    case CodecId::threshold: return make_sparse_codec(options, implementation);
    case CodecId::low_rank: return make_low_rank_codec(options, implementation);
  }
  return fail(Errc::invalid_argument, fmt::format("compression.codec has the unknown value {}",
                                                  static_cast<unsigned>(options.codec)));
}

}  // namespace gossamer
