// Sparse codecs: top-k, threshold and random-k.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstring>

#include "base/check.h"
#include "kernels/chunks.h"
#include "kernels/codecs.h"
#include "kernels/codes.h"
#include "kernels/draws.h"
#include "kernels/parallel.h"
#include "kernels/positions.h"
#include "kernels/quantizer.h"
#include "kernels/select.h"
#include "kernels/sparse_payload.h"
#include "kernels/strata.h"
#include "kernels/vector.h"
#include "kernels/wire.h"

namespace gossamer {
namespace {

// Calls visit(j, index) for each sampled group, in order of j.
template <class Visit>
void for_each_drawn(std::uint64_t seed, std::uint32_t chunk, const Groups& groups, Visit visit) {
  const Strata strata(draw_key(seed), chunk, groups.count, groups.drawn);
  Philox4 words{};
  for (std::size_t j = 0; j < groups.drawn; ++j) {
    if (j % 4 == 0) words = strata.words(j / 4);
    visit(j, strata.index(j, words[j % 4]));
  }
}

// Calls add(target[element], value) for each selected element of a chunk. Indices are distinct, so threads do
// not race. Each access usually misses the cache and is therefore prefetched.
template <class T, class Add>
void scatter(Stream& stream, const Chunk& chunk, std::span<const std::uint64_t> indices,
             std::span<const float> values, std::span<T> target, const Add& add) {
  constexpr std::uint64_t kAhead = 32;
  T* const to = target.data() + chunk.first;
  parallel_for(stream, indices.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t j = begin; j < end; ++j) {
      if (j + kAhead < end) __builtin_prefetch(to + indices[j + kAhead], 1);
      if (indices[j] < chunk.count) add(to[indices[j]], values[j]);
    }
  });
}

// Scratch memory cached on the stream between calls.
struct EncodeScratch {
  Selection selection;
  std::vector<float> sent;
};

class SparseCodec final : public Compressor {
 public:
  SparseCodec(const CompressionOptions& options, const Kernels& kernels)
      : format_(options), options_(format_.options), values_(format_.values), kernels_(kernels) {}

  std::string_view name() const override { return codec_name(options_.codec); }
  CodecId codec() const override { return options_.codec; }
  CodecTraits traits() const override {
    // random-k is linear: payloads with the same seed have the same indices, so their values can be summed.
    const bool random = drawn(), floats = options_.values == CodecId::none;
    return {.seeded = random || uses_rng(values_.quantizer.code),
            .unbiased = random && options_.unbiased && (floats || options_.values == CodecId::natural),
            .linear = random && floats};
  }

  std::size_t capacity(const Layout& layout) const override { return format_.capacity(layout); }

  // Combines the sparsification error with the quantization error of the values.
  double contraction(const Layout& layout) const override {
    if (options_.codec == CodecId::threshold) return 0;
    const ChunkTable chunks = format_.table(layout);
    double worst = 1;
    for (const Chunk& chunk : chunks.chunks()) {
      const std::size_t k = keep_count(options_.ratio, chunk.count);
      const double share = drawn() ? groups_of(options_.ratio, chunk.count).share()
                                   : static_cast<double>(k) / static_cast<double>(chunk.count);
      const double of_values =
          contraction_of(values_, drawn() ? groups_of(options_.ratio, chunk.count).values() : k);
      // The unbiased variant has E|x - Q(x)|^2 = (1/p - 1 + (1 - d)/p) |x|^2, with p = share, d = of_values.
      worst = std::min(worst, options_.unbiased ? 2 - (2 - of_values) / share : share * of_values);
    }
    return std::max(0.0, worst);
  }

 private:
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;
  Result<std::size_t> encode_with_feedback(Stream& stream, const EncodeInput& input, const Layout& layout,
                                           std::uint64_t seed, std::span<std::byte> encoded) const;
  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override;

  bool drawn() const { return format_.drawn(); }

  bool choose(Stream& stream, const EncodeInput& input, const Chunk& chunk, std::uint64_t seed,
              Selection* selection) const;
  void draw(const Chunk& chunk, std::uint64_t seed, std::vector<std::uint64_t>* indices) const;
  bool encode_values(std::span<const float> values, const Chunk& chunk, std::uint64_t seed,
                     std::byte* to) const;
  void decode_values(const std::byte* from, std::span<float> values) const;
  const char* validate_values(const std::byte* from, std::size_t k) const;

  // Validates a payload and decodes all of its chunks into private memory that the sender cannot modify.
  Result<std::vector<Selection>> read(std::span<const std::byte> encoded, const Layout& layout,
                                      const ChunkTable& chunks) const;

  const SparsePayload format_;
  const CompressionOptions& options_;
  const TileOptions& values_;
  const Kernels& kernels_;
};

void SparseCodec::draw(const Chunk& chunk, std::uint64_t seed, std::vector<std::uint64_t>* indices) const {
  const Groups groups = groups_of(options_.ratio, chunk.count);
  indices->resize(groups.values());
  for_each_drawn(seed, chunk.number, groups, [&](std::size_t j, std::size_t group) {
    for (std::size_t i = 0; i < groups.size; ++i) (*indices)[j * groups.size + i] = group * groups.size + i;
  });
}

bool SparseCodec::choose(Stream& stream, const EncodeInput& input, const Chunk& chunk, std::uint64_t seed,
                         Selection* selection) const {
  const float* const v = input.x.data() + chunk.first;
  const float* const h = input.memory.empty() ? nullptr : input.memory.data() + chunk.first;
  if (options_.codec == CodecId::top_k)
    return select_largest(stream, kernels_, v, h, chunk.count, keep_count(options_.ratio, chunk.count),
                          selection);
  if (options_.codec == CodecId::threshold)
    return select_at_least(stream, kernels_, v, h, chunk.count,
                           float_bits(static_cast<float>(options_.threshold)), selection);
  draw(chunk, seed, &selection->indices);
  selection->values.resize(selection->indices.size());
  const auto factor =
      static_cast<float>(options_.unbiased ? 1 / groups_of(options_.ratio, chunk.count).share() : 1);
  bool valid = true;
  for (std::size_t j = 0; j < selection->indices.size(); ++j) {
    const std::uint64_t i = selection->indices[j];
    const float value = i >= chunk.count ? 0.0f : (h == nullptr ? v[i] : v[i] - h[i]) * factor;
    valid = valid && magnitude_bits(value) < kInfinityBits;
    selection->values[j] = value;
  }
  return valid;
}

bool SparseCodec::encode_values(std::span<const float> values, const Chunk& chunk, std::uint64_t seed,
                                std::byte* to) const {
  const std::size_t scales = format_.scale_bytes(values.size()), tail = values.size() % kTile;
  std::memset(to, 0, scales);
  std::byte* const codes = to + scales;
  const std::size_t end = values.size() / kTile * tile_stride(values_.quantizer.code, kTile) +
                          (tail != 0 ? tile_stride(values_.quantizer.code, tail) : 0);
  std::memset(codes + end, 0, chunk_code_bytes(values_.quantizer.code, values.size()) - end);
  return kernels_.encode({.quantizer = quantizer_for(values_, std::max<std::size_t>(values.size(), 1)),
                          .x = values.data(),
                          .count = values.size(),
                          .key = draw_key(seed),
                          .chunk = chunk.number,
                          .codes = codes,
                          .scales = to});
}

void SparseCodec::decode_values(const std::byte* from, std::span<float> values) const {
  const CodedTiles one{.codes = from + format_.scale_bytes(values.size()), .scales = from};
  kernels_.decode({.quantizer = values_.quantizer,
                   .target = DecodeTo::assign,
                   .from = {&one, 1},
                   .count = values.size(),
                   .out = values.data()});
}

const char* SparseCodec::validate_values(const std::byte* from, std::size_t k) const {
  const Code code = values_.quantizer.code;
  if (has_scale(code))
    for (std::size_t t = 0; t < tile_count(k); ++t)
      if (!valid_scale(code, load<float>(from + 4 * t))) return "a scale is negative, NaN or too large";
  const bool finite = has_scale(code) || kernels_.largest_coded(code, from, k) < kInfinityBits;
  return finite ? nullptr : "a value is NaN or infinite";
}

// Error feedback is not fused, because the residual changes everywhere while only a few elements are encoded.
Result<std::size_t> SparseCodec::encode_with_feedback(Stream& stream, const EncodeInput& input,
                                                      const Layout& layout, std::uint64_t seed,
                                                      std::span<std::byte> encoded) const {
  // The residual changes only once the sum is accepted. random-k would check only the selected elements.
  const std::span<float> residual = input.memory, sum = input.reconstructed;
  for (std::size_t i = 0; i < sum.size(); ++i) sum[i] = input.x[i] + residual[i];
  if (drawn() && !all_finite(stream, sum)) return non_finite_feedback(name());
  GOSSAMER_TRY_ASSIGN(const std::size_t used, encode(stream, sum, layout, seed, encoded));
  copy(stream, sum, residual);
  const WeightedPayload one{encoded.first(used)};
  GOSSAMER_TRY(decode(stream, {&one, 1}, layout, {.target = DecodeTo::assign, .out = input.reconstructed}));
  for (std::size_t i = 0; i < residual.size(); ++i) residual[i] -= input.reconstructed[i];
  return used;
}

// For EncodeOf::difference, x - replica is computed during selection, and only the selected elements of the
// replica are updated.
Result<std::size_t> SparseCodec::encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                               std::uint64_t seed, std::span<std::byte> encoded) const {
  if (input.source == EncodeOf::feedback) return encode_with_feedback(stream, input, layout, seed, encoded);
  GOSSAMER_CHECK(encoded.size() >= capacity(layout), "the output buffer is smaller than capacity()");
  const ChunkTable chunks = format_.table(layout);
  std::size_t used = kCodecHeaderSize;
  auto& [selection, sent] = stream.scratch<EncodeScratch>();
  for (const Chunk& chunk : chunks.chunks()) {
    const bool valid = choose(stream, input, chunk, seed, &selection);
    std::byte* to = encoded.data() + used;
    const std::size_t k = selection.indices.size();
    if (valid && !drawn()) {
      const std::size_t positions = write_positions(selection.indices, chunk.count, to + 16);
      store(std::uint64_t{k}, to);
      store(std::uint64_t{positions}, to + 8);
      std::memset(to + 16 + positions, 0, padded(positions, 8) - positions);
      to += 16 + padded(positions, 8);
    }
    if (!valid || !encode_values(selection.values, chunk, seed, to))
      return encode_error(name(), input, layout, chunk.first, chunk.first + chunk.count);
    if (input.source == EncodeOf::difference) {
      sent.resize(k);
      decode_values(to, sent);
      scatter(stream, chunk, selection.indices, sent, input.memory, [](float& h, float q) { h += q; });
    }
    used = static_cast<std::size_t>(to - encoded.data()) + format_.value_bytes(k);
  }
  CodecHeader head = format_.header(layout, chunks);
  head.used = used;
  head.seed = drawn() ? seed : 0;
  std::memcpy(encoded.data(), &head, sizeof head);
  return used;
}

Result<std::vector<Selection>> SparseCodec::read(std::span<const std::byte> encoded, const Layout& layout,
                                                 const ChunkTable& chunks) const {
  if (encoded.size() < kCodecHeaderSize || encoded.size() > capacity(layout))
    return fail(
        Errc::corrupt,
        fmt::format("{} payload has {} bytes, expected {} to {}; check that all peers use the same config",
                    name(), encoded.size(), kCodecHeaderSize, capacity(layout)));
  GOSSAMER_TRY(check_header(name(), encoded, format_.header(layout, chunks)));
  const auto seed = load<std::uint64_t>(encoded.data() + offsetof(CodecHeader, seed));
  std::size_t at = kCodecHeaderSize;
  std::vector<Selection> all;
  for (const Chunk& chunk : chunks.chunks()) {
    Selection& selection = all.emplace_back();
    const auto reject = [&](const char* reason) {
      return fail(Errc::corrupt, fmt::format("{} payload, block at {}: {}", name(),
                                             describe_element(layout, chunk.first), reason));
    };
    const std::size_t left = encoded.size() - at;
    std::size_t k = 0;
    if (drawn()) {
      draw(chunk, seed, &selection.indices);
      k = selection.indices.size();
    } else {
      if (left < 16) return reject("the block is truncated");
      const auto sent = load<std::uint64_t>(encoded.data() + at),
                 positions = load<std::uint64_t>(encoded.data() + at + 8);
      if (options_.codec == CodecId::top_k ? sent != keep_count(options_.ratio, chunk.count)
                                           : sent > chunk.count)
        return reject("wrong number of elements");
      k = sent;
      if (positions > left - 16 || padded(positions, 8) > left - 16) return reject("the block is truncated");
      if (const char* const reason =
              read_positions(encoded.subspan(at + 16, positions), chunk.count, k, &selection.indices))
        return reject(reason);
      at += 16 + padded(positions, 8);
    }
    if (format_.value_bytes(k) > encoded.size() - at) return reject("the block is truncated");
    if (const char* const reason = validate_values(encoded.data() + at, k)) return reject(reason);
    selection.values.resize(k);
    decode_values(encoded.data() + at, selection.values);
    at += format_.value_bytes(k);
  }
  if (at != encoded.size())
    return fail(Errc::corrupt,
                fmt::format("{} payload has {} unexpected trailing bytes", name(), encoded.size() - at));
  return all;
}

Result<> SparseCodec::decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads,
                                      const Layout& layout, const DecodeInto& into) const {
  const std::size_t n = layout.size();
  const ChunkTable chunks = format_.table(layout);
  std::vector<Result<std::vector<Selection>>> read_all(payloads.size());
  parallel_for(stream, payloads.size(), 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t p = begin; p < end; ++p) read_all[p] = read(payloads[p].encoded, layout, chunks);
  });
  for (const auto& one : read_all)
    if (!one) return Failure(one.error());

  const auto scatter_all = [&](std::size_t payload, auto target, const auto& add) {
    for (std::size_t c = 0; c < chunks.chunks().size(); ++c) {
      const Selection& sent = (*read_all[payload])[c];
      scatter(stream, chunks.chunks()[c], sent.indices, sent.values, target, add);
    }
  };
  const std::span<float> out = into.out;
  const auto each = [&](const auto& body) {
    parallel_for(stream, n, kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
      for (std::uint64_t i = begin; i < end; ++i) body(i);
    });
  };
  switch (into.target) {
    case DecodeTo::assign: each([&](std::size_t i) { out[i] = 0; }); [[fallthrough]];
    case DecodeTo::add:
      for (std::size_t p = 0; p < payloads.size(); ++p)
        scatter_all(p, out, [weight = payloads[p].weight](float& x, float q) { x += weight * q; });
      return {};
    case DecodeTo::wide:
      scatter_all(0, into.wide, [&](double& x, float q) { x += into.wide_weight * static_cast<double>(q); });
      return {};
    case DecodeTo::replica:
      scatter_all(0, out, [](float& x, float q) { x += q; });
      each([&, weight = payloads[0].weight](std::size_t i) {
        into.sum[i] += weight * (out[i] - into.local[i]);
      });
      return {};
    case DecodeTo::difference: {
      std::vector<float> q(n);
      each([&](std::size_t i) { out[i] = 0; });
      for (std::size_t p = 0; p < payloads.size(); ++p) {
        if (p > 0) each([&](std::size_t i) { q[i] = 0; });
        scatter_all(p, std::span(q), [](float& x, float value) { x = value; });
        each([&, weight = payloads[p].weight](std::size_t i) { out[i] += weight * (q[i] - into.local[i]); });
      }
      return {};
    }
  }
  return {};
}

}  // namespace

std::unique_ptr<Compressor> make_sparse_codec(const CompressionOptions& options, const Kernels& kernels) {
  return std::make_unique<SparseCodec>(options, kernels);
}

}  // namespace gossamer
