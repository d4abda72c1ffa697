// Low-rank codec, which approximates each matrix by the product of two thin factors (PowerSGD: Vogels,
// Karimireddy, Jaggi, NeurIPS 2019, arXiv 1905.13727).
//
// PowerSGD warm-starts from the previous step's factors. A Compressor is stateless, so this codec starts from
// a seeded random factor and refines it by one iteration instead. The payload then depends only on the
// vector and the seed: one instance can serve any number of edges, checkpoints and joining peers need no
// codec state, and the contraction bound holds regardless of earlier payloads (docs/concepts/algorithms.md).
#include <fmt/format.h>

#include <algorithm>
#include <atomic>

#include "base/check.h"
#include "kernels/codecs.h"
#include "kernels/codes.h"
#include "kernels/draws.h"
#include "kernels/low_rank.h"
#include "kernels/low_rank_payload.h"
#include "kernels/parallel.h"
#include "kernels/tile_payload.h"
#include "kernels/wire.h"

namespace gossamer {
namespace {

constexpr std::size_t kExpanded = 2048;  // elements reconstructed per block, sized to fit in L1

// An aligned copy of the floats that follow the payload header.
using Body = std::vector<float>;

struct WeightedBody {
  const float* floats = nullptr;
  float weight = 1;
};

class LowRankCodec final : public Compressor {
 public:
  LowRankCodec(const CompressionOptions& options, const Kernels& kernels)
      : format_(options), kernels_(kernels) {}

  std::string_view name() const override { return "low-rank"; }
  CodecId codec() const override { return CodecId::low_rank; }
  CodecTraits traits() const override { return {.seeded = true}; }
  std::size_t capacity(const Layout& layout) const override { return format_.size_of(format_.table(layout)); }

  // A random factor captures rank / min(rows, columns) of the squared norm in expectation, and power
  // iteration never reduces that.
  double contraction(const Layout& layout) const override {
    double worst = 1;
    for (const LowRankTable table = format_.table(layout); const LowRankChunk& chunk : table.chunks())
      if (chunk.matrix())
        worst = std::min(worst, static_cast<double>(format_.rank) /
                                    static_cast<double>(std::min(chunk.rows, chunk.columns)));
    return worst;
  }

 private:
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;

  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override {
    const LowRankTable table = format_.table(layout);
    // Copy each payload before validating it, because the sender could still modify the original.
    std::vector<Body> bodies(payloads.size());
    std::vector<WeightedBody> weighted;
    for (std::size_t p = 0; p < payloads.size(); ++p) {
      GOSSAMER_TRY(read(payloads[p].encoded, layout, table, &bodies[p]));
      weighted.push_back({bodies[p].data(), payloads[p].weight});
    }
    add(stream, weighted, table, layout, into);
    return {};
  }

  bool factor(Stream& stream, const MatrixOf& m, const LowRankChunk& chunk, std::uint64_t seed,
              Body* body) const;
  // to = x, x - memory or x + memory, depending on `source`.
  void make(EncodeOf source, const float* x, const float* memory, std::size_t count, float* to) const;
  void expand(const LowRankChunk& chunk, const float* body, std::size_t first, std::span<float> to) const;
  void add(Stream& stream, std::span<const WeightedBody> bodies, const LowRankTable& table,
           const Layout& layout, const DecodeInto& into) const;
  void update_residual(Stream& stream, const Body& body, const LowRankTable& table,
                       const EncodeInput& input) const;
  Result<> read(std::span<const std::byte> encoded, const Layout& layout, const LowRankTable& table,
                Body* body) const;

  const LowRankPayload format_;
  const Kernels& kernels_;
};

void LowRankCodec::make(EncodeOf source, const float* x, const float* memory, std::size_t count,
                        float* to) const {
  const WeightedVector terms[] = {
      {1, {x, count}},
      {source == EncodeOf::difference ? -1.0f : 1.0f, {memory, memory == nullptr ? 0 : count}}};
  kernels_.weighted_sum(std::span(terms).first(source == EncodeOf::plain ? 1 : 2), 0, to, count, false);
}

// Factorizes `m` into `body` by power iteration. Returns false if a factor column is not finite.
bool LowRankCodec::factor(Stream& stream, const MatrixOf& m, const LowRankChunk& chunk, std::uint64_t seed,
                          Body* body) const {
  const std::span<float> left(body->data() + chunk.at, format_.rank * m.rows),
      right(body->data() + chunk.right, format_.rank * m.columns);
  const std::span<float> guess = chunk.tall() ? right : left;
  const CodecDraws draws(seed);
  Philox4 words{};
  for (std::size_t e = 0; e < guess.size(); ++e) {
    if (e % 8 == 0) words = initial_words(draws, chunk.number, e);
    guess[e] = initial_value(words, e);
  }
  for (std::uint32_t step = 0;; ++step) {
    const bool to_left = (step % 2 == 0) == chunk.tall();
    if (to_left)
      multiply(stream, kernels_, m, right, format_.rank, left);
    else
      multiply_transposed(stream, kernels_, m, left, format_.rank, right);
    if (step + 1 == kLowRankProducts) return true;
    if (!orthonormalize(stream, kernels_, to_left ? left : right, format_.rank)) return false;
  }
}

Result<std::size_t> LowRankCodec::encode_vector(Stream& stream, const EncodeInput& input,
                                                const Layout& layout, std::uint64_t seed,
                                                std::span<std::byte> encoded) const {
  const LowRankTable table = format_.table(layout);
  const std::size_t size = format_.size_of(table);
  GOSSAMER_CHECK(encoded.size() >= size, "the output buffer is smaller than capacity()");

  Body body(table.floats());
  for (const LowRankChunk& chunk : table.chunks()) {
    const float* const x = input.x.data() + chunk.first;
    const float* const memory = input.memory.empty() ? nullptr : input.memory.data() + chunk.first;
    bool valid = true;
    if (chunk.matrix())
      valid = factor(stream, {input.source, x, memory, chunk.rows, chunk.columns}, chunk, seed, &body);
    else
      make(input.source, x, memory, chunk.count, body.data() + chunk.at);
    for (const LowRankPart& part : parts_of(chunk, format_.rank))
      valid = valid && kernels_.largest(body.data() + part.at, nullptr, part.count) <= part.largest;
    if (!valid) return encode_error(name(), input, layout, 0, layout.size());
  }
  const CodecHeader head = format_.header(layout, table);
  std::memcpy(encoded.data(), &head, sizeof head);
  if (!body.empty()) std::memcpy(encoded.data() + sizeof head, body.data(), sizeof(float) * body.size());

  const WeightedBody one{body.data()};
  if (input.source == EncodeOf::difference)
    add(stream, {&one, 1}, table, layout, {.target = DecodeTo::add, .out = input.memory});
  if (input.source == EncodeOf::feedback) update_residual(stream, body, table, input);
  return size;
}

// Reconstructs the elements of a chunk, starting at `first`.
void LowRankCodec::expand(const LowRankChunk& chunk, const float* body, std::size_t first,
                          std::span<float> to) const {
  if (chunk.matrix())
    gossamer::expand(kernels_, body + chunk.at, body + chunk.right, chunk.rows, chunk.columns, format_.rank,
                     first, to);
  else
    kernels_.copy(body + chunk.at + first, to.data(), to.size(), false);
}

void LowRankCodec::update_residual(Stream& stream, const Body& body, const LowRankTable& table,
                                   const EncodeInput& input) const {
  parallel_for(stream, input.x.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    for_each_chunk_range(table.chunks(), &LowRankChunk::first, begin, end,
                         [&](const LowRankChunk& chunk, std::size_t first, std::size_t count) {
                           const std::size_t at = chunk.first + first;
                           float* const residual = input.memory.data() + at;
                           float* const reconstructed = input.reconstructed.data() + at;
                           expand(chunk, body.data(), first, {reconstructed, count});
                           make(EncodeOf::feedback, input.x.data() + at, residual, count, residual);
                           kernels_.axpy(-1, reconstructed, residual, count);
                         });
  });
}

// Reconstructs the matrices block by block and passes each block to the fp32 decode kernel.
void LowRankCodec::add(Stream& stream, std::span<const WeightedBody> bodies, const LowRankTable& table,
                       const Layout& layout, const DecodeInto& into) const {
  const bool streaming = (into.target == DecodeTo::assign || into.target == DecodeTo::difference) &&
                         4 * layout.size() >= kStreamingBytes;
  parallel_for(stream, layout.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    std::vector<float> values(bodies.size() * kExpanded);
    std::vector<CodedTiles> from(bodies.size());
    for_each_chunk_range(
        table.chunks(), &LowRankChunk::first, begin, end,
        [&](const LowRankChunk& chunk, std::size_t first, std::size_t all) {
          for (std::size_t done = 0; done < all; done += kExpanded) {
            const std::size_t count = std::min(kExpanded, all - done), at = chunk.first + first + done;
            for (std::size_t p = 0; p < bodies.size(); ++p) {
              const float* source = bodies[p].floats + chunk.at + first + done;
              if (chunk.matrix()) {
                float* const product = values.data() + p * kExpanded;
                expand(chunk, bodies[p].floats, first + done, {product, count});
                source = product;
              }
              from[p] = {.codes = reinterpret_cast<const std::byte*>(source), .weight = bodies[p].weight};
            }
            kernels_.decode(tiles_into(into, at, count, {.code = Code::f32}, from, streaming));
          }
        });
  });
}

Result<> LowRankCodec::read(std::span<const std::byte> encoded, const Layout& layout,
                            const LowRankTable& table, Body* body) const {
  GOSSAMER_TRY(check_size(name(), encoded.size(), format_.size_of(table)));
  GOSSAMER_TRY(check_header(name(), encoded, format_.header(layout, table)));
  body->resize(table.floats());
  if (!body->empty())
    std::memcpy(body->data(), encoded.data() + kCodecHeaderSize, sizeof(float) * body->size());
  for (const LowRankChunk& chunk : table.chunks())
    for (const LowRankPart& part : parts_of(chunk, format_.rank)) {
      const std::span<const float> floats(body->data() + part.at, part.count);
      if (kernels_.largest(floats.data(), nullptr, floats.size()) <= part.largest) continue;
      const auto bad = std::find_if(floats.begin(), floats.end(),
                                    [&](float f) { return magnitude_bits(f) > part.largest; });
      return format_.bad_value(layout, chunk, part, *bad);
    }
  return {};
}

}  // namespace

std::unique_ptr<Compressor> make_low_rank_codec(const CompressionOptions& options, const Kernels& kernels) {
  return std::make_unique<LowRankCodec>(options, kernels);
}

}  // namespace gossamer
