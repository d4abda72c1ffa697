// Device implementation of the dense codecs.
#include "base/check.h"
#include "kernels/device/codec.h"
#include "kernels/draws.h"
#include "kernels/tile_payload.h"

namespace gossamer::device {
namespace {

class TileCodec final : public DeviceCodec {
 public:
  TileCodec(const CompressionOptions& options, std::unique_ptr<Compressor> host)
      : DeviceCodec(std::move(host)), format_(options), quantizer_(format_.options.quantizer) {}

  Result<> mix(Stream& stream, std::span<const MixedPayload> payloads, const Layout& layout,
               const MixInto& into) const override;

 private:
  bool widens() const override { return true; }
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;
  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override;

  // Validates the lengths, and returns the status for a kernel that validates the rest.
  Result<Status*> defer(DeviceStream& stream, std::vector<WeightedPayload> payloads, const Layout& layout,
                        const ChunkTable& chunks) const {
    for (const WeightedPayload& payload : payloads)
      GOSSAMER_TRY(check_size(name(), payload.encoded.size(), format_.size_of(chunks)));
    return stream.defer(
        [this, &stream, &layout, all = std::move(payloads)] { return check_payloads(stream, all, layout); });
  }

  Result<> check(DeviceStream& stream, const WeightedPayload& payload, const Layout& layout,
                 const ChunkTable& chunks, bool values, Status* status) const;

  const TilePayload format_;
  const Quantizer quantizer_;
};

Result<std::size_t> TileCodec::encode_vector(Stream& base_stream, const EncodeInput& input,
                                             const Layout& layout, std::uint64_t seed,
                                             std::span<std::byte> encoded) const {
  DeviceStream& stream = stream_of(base_stream);
  const ChunkTable chunks = format_.table(layout);
  const std::size_t size = format_.size_of(chunks);
  GOSSAMER_CHECK(encoded.size() >= size, "the output buffer is smaller than capacity()");

  GOSSAMER_TRY_ASSIGN(const Chunks table, payload_table(stream, format_, chunks));
  const bool one_scale = format_.options.one_scale && has_scale(quantizer_.code);
  EncodeWork work{.quantizer = quantizer_,
                  .v = {input.source, input.x.data(), input.memory.data()},
                  .memory = input.memory.data(),
                  .reconstructed = input.reconstructed.data(),
                  .payload = encoded.data(),
                  .chunks = table,
                  .padded = format_.has_header(),
                  .key = draw_key(seed),
                  .deferred = input.deferred && !one_scale,
                  .wide = input.wide.empty() ? nullptr : input.wide.data(),
                  .wide_weight = input.wide_weight,
                  .header = format_.header(layout, chunks),
                  .scales_end = format_.scales_end(chunks),
                  .codes_at = format_.codes_at(chunks)};
  if (work.deferred) {
    work.status = stream.defer(
        [this, &stream, input, &layout, seed] { return check_input(stream, input, layout, seed); });
    stream.launch(work);
    return size;
  }

  const std::size_t measured = one_scale ? chunks.chunks().size() : 0;
  struct Arrays {
    Status* status;
    std::uint32_t* max_bits;
    float* measures;
    double* sums;
    double* parts;
  };
  GOSSAMER_TRY_ASSIGN(const Arrays arrays, Scratch::arrays(stream, [&](Scratch& scratch) {
                        return Arrays{.status = scratch.zeros<Status>(1),
                                      .max_bits = scratch.zeros<std::uint32_t>(measured),
                                      .measures = scratch.take<float>(measured),
                                      .sums = scratch.take<double>(measured),
                                      .parts = scratch.take<double>(one_scale ? chunks.parts() : 0)};
                      }));
  work.status = arrays.status;
  if (one_scale) {
    const Terms terms = quantizer_.code == Code::sign  ? Terms::magnitudes
                        : quantizer_.norm == Norm::two ? Terms::squares
                                                       : Terms::none;
    stream.launch(Sum{.terms = terms,
                      .source = input.source,
                      .x = input.x.data(),
                      .y = input.memory.data(),
                      .chunks = work.chunks,
                      .parts = arrays.parts,
                      .max_bits = arrays.max_bits});
    if (terms != Terms::none) stream.launch(Fold{work.chunks, arrays.parts, arrays.sums});
    stream.launch(ChunkScale{quantizer_, work.chunks, arrays.sums, arrays.max_bits, arrays.measures,
                             encoded.data(), arrays.status});
    work.measures = arrays.measures;
  }
  stream.launch(work);
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, arrays.status));
  if (status.rejected != 0) return diagnose_input(stream, input, layout, seed);
  return size;
}

// Validates the payload length and launches a kernel to validate the contents.
Result<> TileCodec::check(DeviceStream& stream, const WeightedPayload& payload, const Layout& layout,
                          const ChunkTable& chunks, bool values, Status* status) const {
  const CodecHeader expected = format_.header(layout, chunks);
  GOSSAMER_TRY(check_size(name(), payload.encoded.size(), expected.used));
  if (payload.encoded.empty()) return {};
  stream.launch(Check{.payload = payload.encoded.data(),
                      .expected = expected,
                      .has_header = format_.has_header(),
                      .code = quantizer_.code,
                      .scales = format_.scales_of(chunks),
                      .values = values ? layout.size() : 0,
                      .values_at = format_.codes_at(chunks),
                      .status = status});
  return {};
}

Result<> TileCodec::decode_payloads(Stream& base_stream, std::span<const WeightedPayload> payloads,
                                    const Layout& layout, const DecodeInto& into) const {
  DeviceStream& stream = stream_of(base_stream);
  const ChunkTable chunks = format_.table(layout);
  GOSSAMER_TRY_ASSIGN(const Chunks table, payload_table(stream, format_, chunks));
  DecodeWork work{.quantizer = quantizer_,
                  .one_scale = format_.options.one_scale,
                  .chunks = table,
                  .deferred = into.deferred && has_scale(quantizer_.code),
                  .expected = format_.header(layout, chunks)};
  const auto address_of = [&](std::size_t p) { return payloads[p].encoded.data(); };
  if (work.deferred) {
    GOSSAMER_TRY_ASSIGN(work.status, defer(stream, {payloads.begin(), payloads.end()}, layout, chunks));
    launch_passes(stream, work, into, payloads, address_of);
    return {};
  }
  GOSSAMER_TRY_ASSIGN(work.status,
                      Scratch::arrays(stream, [](Scratch& scratch) { return scratch.zeros<Status>(1); }));

  // Unscaled payloads may contain NaN or infinity. If the output is overwritten anyway, check the result
  // instead, which saves a pass over the payloads.
  const bool floats = !has_scale(quantizer_.code);
  const bool check_output =
      floats && (into.target == DecodeTo::assign || into.target == DecodeTo::difference);
  for (const WeightedPayload& payload : payloads)
    GOSSAMER_TRY(check(stream, payload, layout, chunks, floats && !check_output, work.status));
  if (floats && !check_output) {  // validate before modifying the output
    GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, work.status));
    if (status.rejected != 0 || status.non_finite != 0) return diagnose_payloads(stream, payloads, layout);
  }

  launch_passes(stream, work, into, payloads, address_of);
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, work.status));
  if (status.rejected != 0 || status.bad_scale != 0) return diagnose_payloads(stream, payloads, layout);
  if (check_output && status.non_finite != 0) {  // distinguish a non-finite payload from overflow of the sum
    stream.clear(work.status, sizeof status);
    for (const WeightedPayload& payload : payloads)
      GOSSAMER_TRY(check(stream, payload, layout, chunks, true, work.status));
    GOSSAMER_TRY_ASSIGN(const Status of_payloads, status_of(stream, work.status));
    if (of_payloads.non_finite != 0) return diagnose_payloads(stream, payloads, layout);
  }
  return {};
}

Result<> TileCodec::mix(Stream& base_stream, std::span<const MixedPayload> payloads, const Layout& layout,
                        const MixInto& into) const {
  DeviceStream& stream = stream_of(base_stream);
  const ChunkTable chunks = format_.table(layout);
  const auto address = [](auto vector) { return vector.empty() ? nullptr : vector.data(); };
  Mix work{.own = address(into.own),
           .local = into.own.empty() && into.wide.empty() ? into.x.data() : nullptr,
           .wide = address(into.wide),
           .step = into.step,
           .code = quantizer_.code,
           .one_scale = format_.options.one_scale,
           .expected = format_.header(layout, chunks)};
  GOSSAMER_TRY_ASSIGN(work.chunks, payload_table(stream, format_, chunks));
  std::vector<WeightedPayload> encoded;
  for (const MixedPayload& payload : payloads) encoded.push_back({payload.encoded});

  // All passes but the last only compute d.
  if (payloads.size() > Mix::kPayloadsMax && into.wide.empty()) {
    GOSSAMER_TRY_ASSIGN(std::byte* const partial, stream.scratch(into.out.size_bytes()));
    work.out = reinterpret_cast<float*>(partial);
  }
  GOSSAMER_TRY_ASSIGN(work.status, defer(stream, std::move(encoded), layout, chunks));
  for (const MixedPayload& payload : payloads) {
    if (work.payloads == Mix::kPayloadsMax) {
      stream.launch(work);
      work.initial = work.out;
      work.payloads = 0;
    }
    work.from[work.payloads] = payload.encoded.data();
    work.weights[work.payloads++] = payload.weight;
  }
  work.x = address(into.x);
  work.origin = address(into.origin);
  work.out = address(into.out);
  work.squared_norm = into.squared_norm;
  stream.launch(work);
  return {};
}

}  // namespace

Result<Chunks> payload_table(DeviceStream& stream, const TilePayload& format, const ChunkTable& chunks) {
  std::vector<Chunk> table;
  for (const Chunk& chunk : chunks.chunks()) {
    Chunk& one = table.emplace_back(chunk);
    one.codes += format.codes_at(chunks);
    one.scales = format.scale_at(chunks, chunk, 0);
    one.divisor = quantizer_for(format.options, chunk.count).divisor;
  }
  GOSSAMER_TRY_ASSIGN(const std::byte* const copy, stream.constant(std::as_bytes(std::span(table))));
  return on_device(chunks, reinterpret_cast<const Chunk*>(copy));
}

std::unique_ptr<Compressor> make_tile_codec(const CompressionOptions& options,
                                            std::unique_ptr<Compressor> host) {
  return std::make_unique<TileCodec>(options, std::move(host));
}

}  // namespace gossamer::device
