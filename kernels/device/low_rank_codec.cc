// Device implementation of the low-rank codec.
//
// The launch sequence does not depend on the data, so each call synchronizes only once, at the end.
#include <algorithm>

#include "base/check.h"
#include "kernels/codecs.h"
#include "kernels/device/codec.h"
#include "kernels/device/low_rank.h"
#include "kernels/draws.h"
#include "kernels/low_rank_payload.h"
#include "kernels/wire.h"

namespace gossamer::device {
namespace {

static_assert(kMaxDeviceRank == kRankMax);

// Device scratch memory for payload bodies (see low_rank_kernels.h).
struct Bodies {
  Bodies(Scratch& scratch, const LowRankTable& table, const Layout& layout, std::size_t rank,
         std::size_t count)
      : status(scratch.zeros<Status>(1)), floats(scratch.take<float>(count * table.floats())) {
    std::vector<LowRankPart> ranges;
    for (const LowRankChunk& chunk : table.chunks())
      for (const LowRankPart& part : parts_of(chunk, rank)) ranges.push_back(part);
    parts = {scratch.copy(ranges), static_cast<std::uint32_t>(ranges.size()), table.floats()};
    slices = {scratch.copy(table.chunks()), static_cast<std::uint32_t>(table.chunks().size()), layout.size()};
  }
  Status* status;
  float* floats;
  Parts parts;
  Slices slices;
};

// Device scratch memory for power iteration.
struct Factoring {
  Factoring(Scratch& scratch, const LowRankTable& table, std::size_t rank) {
    MatrixList of_tall, of_wide;
    FactorList of_longer, of_shorter;
    std::uint64_t blocks = 0;
    for (const LowRankChunk& chunk : table.chunks()) {
      if (!chunk.matrix()) continue;
      (chunk.tall() ? of_tall : of_wide).add(chunk, rank, &blocks);
      (chunk.tall() ? of_longer : of_shorter).add(chunk.at, chunk.rows, chunk.number);
      (chunk.tall() ? of_shorter : of_longer).add(chunk.right, chunk.columns, chunk.number);
    }
    tall = of_tall.on_device(scratch);
    wide = of_wide.on_device(scratch);
    longer = of_longer.on_device(scratch);
    shorter = of_shorter.on_device(scratch);
    sums = scratch.take<float>(blocks);
    grams = scratch.take<double>(kPairs * longer.parts);  // also large enough for the shorter factors
    inverses = scratch.take<double>(kMaxDeviceRank * kMaxDeviceRank * longer.count);
  }
  Matrices tall, wide;
  Factors longer, shorter;  // factors along the longer and shorter dimension of each matrix
  float* sums;
  double* grams;
  double* inverses;
};

class LowRankCodec final : public DeviceCodec {
 public:
  LowRankCodec(const CompressionOptions& options, std::unique_ptr<Compressor> host)
      : DeviceCodec(std::move(host)), format_(options), rank_(options.rank) {}

 private:
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;
  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override;
  void factor(DeviceStream& stream, const Vector& v, const Factoring& workspace, const Bodies& body,
              std::uint64_t seed) const;

  const LowRankPayload format_;
  const unsigned rank_;
};

// Batched version of the host codec's power iteration. Steps alternate between computing the longer and the
// shorter factor of every matrix, so a step that multiplies tall matrices directly uses the transpose of wide
// matrices, and vice versa.
void LowRankCodec::factor(DeviceStream& stream, const Vector& v, const Factoring& workspace,
                          const Bodies& body, std::uint64_t seed) const {
  if (workspace.longer.count == 0) return;
  stream.launch(InitFactors{workspace.shorter, rank_, draw_key(seed), body.floats});
  for (std::uint32_t step = 0;; ++step) {
    const bool makes_longer = step % 2 == 0;
    const Matrices& to_left = makes_longer ? workspace.tall : workspace.wide;
    const Matrices& to_right = makes_longer ? workspace.wide : workspace.tall;
    if (to_left.count > 0) stream.launch(MatMul{to_left, rank_, v, body.floats});
    if (to_right.count > 0) multiply_transposed(stream, to_right, rank_, v, body.floats, workspace.sums);
    if (step + 1 == kLowRankProducts) return;
    orthonormalize(stream, makes_longer ? workspace.longer : workspace.shorter, rank_, body.floats,
                   workspace.grams, workspace.inverses, body.status);
  }
}

Result<std::size_t> LowRankCodec::encode_vector(Stream& base_stream, const EncodeInput& input,
                                                const Layout& layout, std::uint64_t seed,
                                                std::span<std::byte> encoded) const {
  DeviceStream& stream = stream_of(base_stream);
  const LowRankTable table = format_.table(layout);
  const std::size_t size = format_.size_of(table);
  GOSSAMER_CHECK(encoded.size() >= size, "the output buffer is smaller than capacity()");

  const CodecHeader head = format_.header(layout, table);
  stream.upload(&head, encoded.data(), sizeof head);
  struct Arrays {
    Bodies body;
    Factoring workspace;
  };
  GOSSAMER_TRY_ASSIGN(
      const Arrays arrays, Scratch::arrays(stream, [&](Scratch& scratch) {
        return Arrays{Bodies(scratch, table, layout, rank_, 1), Factoring(scratch, table, rank_)};
      }));
  const Bodies& body = arrays.body;
  const Vector v{input.source, input.x.data(), input.memory.data()};
  factor(stream, v, arrays.workspace, body, seed);
  stream.launch(CopyBody{.parts = body.parts,
                         .writes = true,
                         .v = v,
                         .body = body.floats,
                         .payload = encoded.data(),
                         .status = body.status});
  if (input.source != EncodeOf::plain)
    stream.launch(Expand{.slices = body.slices,
                         .rank = rank_,
                         .updates_residual = input.source == EncodeOf::feedback,
                         .into = {.local = input.x.data(),
                                  .out = input.memory.data(),
                                  .sum = input.reconstructed.data(),
                                  .payloads = 1,
                                  .weights = {1}},
                         .from = {body.floats},
                         .status = body.status});
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, body.status));
  if (status.rejected != 0) return diagnose_input(stream, input, layout, seed);
  return size;
}

Result<> LowRankCodec::decode_payloads(Stream& base_stream, std::span<const WeightedPayload> payloads,
                                       const Layout& layout, const DecodeInto& into) const {
  DeviceStream& stream = stream_of(base_stream);
  const LowRankTable table = format_.table(layout);
  GOSSAMER_TRY_ASSIGN(const Bodies bodies, Scratch::arrays(stream, [&](Scratch& scratch) {
                        return Bodies(scratch, table, layout, rank_, payloads.size());
                      }));
  const CodecHeader expected = format_.header(layout, table);
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    GOSSAMER_TRY(check_size(name(), payloads[p].encoded.size(), expected.used));
    stream.launch(
        Check{.payload = payloads[p].encoded.data(), .expected = expected, .status = bodies.status});
    // The const_cast is safe: CopyBody only reads the payload unless `writes` is set.
    stream.launch(CopyBody{.parts = bodies.parts,
                           .body = bodies.floats + p * table.floats(),
                           .payload = const_cast<std::byte*>(payloads[p].encoded.data()),
                           .status = bodies.status});
  }
  launch_passes(stream, Expand{.slices = bodies.slices, .rank = rank_, .status = bodies.status}, into,
                payloads, [&](std::size_t p) { return bodies.floats + p * table.floats(); });
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, bodies.status));
  if (status.rejected != 0) return diagnose_payloads(stream, payloads, layout);
  return {};
}

}  // namespace

std::unique_ptr<Compressor> make_low_rank_codec(const CompressionOptions& options,
                                                std::unique_ptr<Compressor> host) {
  return std::make_unique<LowRankCodec>(options, std::move(host));
}

}  // namespace gossamer::device
