#include "kernels/edge_reference.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cmath>
#include <cstring>
#include <vector>

#include "base/check.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "kernels/device/codec.h"
#include "kernels/float_window.h"
#include "kernels/implementations.h"
#include "kernels/parallel.h"
#include "kernels/reduce.h"
#include "kernels/reference_tiles.h"
#include "kernels/tile_payload.h"

namespace gossamer {
namespace {

constexpr std::string_view kReferenceName = "edge reference";

// Consecutive tiles of one tensor, with at most kSumChunk elements.
struct EdgePart {
  std::uint64_t index;
  std::size_t first, count;  // elements
  ReferenceTiles reference;
  std::size_t codes, scales;  // byte offsets in a sign payload
  std::size_t formats;        // the byte offset of its formats in a reference

  ReferenceTiles tiles_in(std::byte* packed) const {
    return {reinterpret_cast<std::int16_t*>(packed) + first,
            reinterpret_cast<ReferenceFormat*>(packed + formats)};
  }
};

TilePayload sign_format() { return TilePayload({.codec = CodecId::sign}, kSignScaleBytes); }

// A reference together with the tiles and the format of its sign payloads.
struct EdgeFormat {
  EdgeFormat(const Layout& layout, std::span<const std::byte> packed)
      : chunks(signs.table(layout)), header(signs.header(layout, chunks)) {
    GOSSAMER_CHECK(packed.size() == reference_size(layout), "the size of a reference must match the layout");
    GOSSAMER_CHECK(device::aligned(packed.data(), 2), "a reference must be aligned to 2 bytes");
    auto* const bytes = const_cast<std::byte*>(packed.data());
    reference = {reinterpret_cast<std::int16_t*>(bytes),
                 reinterpret_cast<ReferenceFormat*>(bytes + 2 * layout.size())};
  }

  // Calls body(EdgePart) for all parts on the threads of a host stream. Returns whether all calls returned
  // true.
  template <class Body>
  bool all_parts(Stream& stream, const Body& body) const {
    std::atomic<bool> all = true;
    const auto visit = [&](const Chunk& chunk, std::uint64_t first_part, std::uint64_t parts) {
      for (std::uint64_t part = first_part; part < first_part + parts; ++part) {
        const std::size_t at = part * kSumChunk, tile = at / kTile;
        if (!body(EdgePart{
                .index = chunk.first_part + part,
                .first = chunk.first + at,
                .count = std::min(kSumChunk, chunk.count - at),
                .reference = reference.advanced(chunk.first, chunk.first_tile).from_tile(tile),
                .codes = signs.codes_at(chunks) + chunk.codes + tile * tile_stride(Code::sign, kTile),
                .scales = signs.scale_at(chunks, chunk, tile),
                .formats = 2 * header.count + sizeof(ReferenceFormat) * (chunk.first_tile + tile)}))
          all = false;
      }
    };
    parallel_for(stream, chunks.parts(), kGrainSize / kSumChunk, [&](std::uint64_t begin, std::uint64_t end) {
      for_each_chunk_range(chunks.chunks(), &Chunk::first_part, begin, end, visit);
    });
    return all;
  }

  // Completes `kernel` and launches it. If it flags an error, the stream calls `diagnose`.
  template <class Kernel>
  Result<> launch(Stream& stream, Kernel kernel, std::function<Result<>()> diagnose) const {
    DeviceStream& device = device::stream_of(stream);
    GOSSAMER_TRY_ASSIGN(kernel.tiles.chunks, device::payload_table(device, signs, chunks));
    kernel.tiles.reference = reference;
    kernel.status = device.defer(std::move(diagnose));
    device.launch(kernel);
    return {};
  }

  const TilePayload signs = sign_format();
  const ChunkTable chunks;
  const CodecHeader header;
  ReferenceTiles reference;
};

// Runs the exchanges of a SignRound on one part, which stays in the cache meanwhile.
class PartReplay {
 public:
  // Unless it `commits`, the references are only read.
  PartReplay(const SignRound& round, const EdgePart& part, bool commits)
      : round_(round), part_(part), commits_(commits) {}

  // Returns the model at the start of the current hop.
  const float* mix_earlier_hops(const float* model) {
    while (next_ < round_.exchanges.size() && round_.exchanges[next_].hop < round_.hop) {
      mix_hop(round_.exchanges[next_].hop, model, nullptr, mixed_);
      model = mixed_;
    }
    return model;
  }

  // out = (x - origin) + the correction of `hop`, which must be the next one. `origin` may be null.
  void mix_hop(std::uint32_t hop, const float* x, const float* origin, float* out) {
    const auto degree = std::ranges::count(round_.exchanges.subspan(next_), hop, &HeldExchange::hop);
    if (degree == 1) return mix_next(x, origin, out, &squares_);
    std::fill_n(sum_, part_.count, 0.0f);
    double separate = 0;
    for (auto left = degree; left > 0; --left) mix_next(sum_, nullptr, sum_, &separate);
    finite_ &= std::isfinite(separate);
    if (commits_) squares_ += kernels_.sum(SumOf::products, sum_, sum_, part_.count);
    const WeightedVector model{1, {x, part_.count}}, correction{1, {sum_, part_.count}};
    if (origin == nullptr)
      kernels_.weighted_sum(std::array{model, correction}, 0, out, part_.count, false);
    else
      kernels_.weighted_sum(std::array{model, WeightedVector{-1, {origin, part_.count}}, correction}, 0, out,
                            part_.count, false);
  }

  // Returns the reference `packed` as the exchanges so far leave it. It is valid until the next call.
  ReferenceTiles current(std::byte* packed) {
    ReferenceTiles tiles = part_.tiles_in(packed);
    if (commits_) return tiles;
    for (const HeldExchange& earlier : round_.exchanges.first(next_)) {
      if (earlier.reference != packed) continue;
      if (tiles.codes != codes_) {
        std::copy_n(tiles.codes, part_.count, codes_);
        std::copy_n(tiles.formats, tile_count(part_.count), formats_);
        tiles = {codes_, formats_};
      }
      float unused[kSumChunk] = {};
      finite_ &= kernels_.mix_signs(job(earlier, tiles, unused, unused), &squares_);
    }
    return tiles;
  }

  bool finite() const { return finite_; }
  double squares() const { return squares_; }  // only if it commits

 private:
  MixSignTiles job(const HeldExchange& exchange, ReferenceTiles tiles, const float* x, float* out) const {
    return {.own = {exchange.own + part_.codes, exchange.own + part_.scales},
            .theirs = {exchange.theirs + part_.codes, exchange.theirs + part_.scales},
            .weight = exchange.weight,
            .reference = tiles,
            .x = x,
            .out = out,
            .count = part_.count};
  }

  void mix_next(const float* x, const float* origin, float* out, double* squares) {
    const HeldExchange& exchange = round_.exchanges[next_];
    MixSignTiles tiles = job(exchange, current(exchange.reference), x, out);
    tiles.origin = origin;
    tiles.only_moves = !commits_;
    finite_ &= kernels_.mix_signs(tiles, squares);
    ++next_;
  }

  const Kernels& kernels_ = best_kernels();
  const SignRound& round_;
  const EdgePart& part_;
  const bool commits_;
  std::size_t next_ = 0;  // exchange
  bool finite_ = true;
  double squares_ = 0;
  alignas(64) float mixed_[kSumChunk], sum_[kSumChunk];
  alignas(64) std::int16_t codes_[kSumChunk];
  ReferenceFormat formats_[kSumChunk / kTile];
};

Result<device::HeldRound> upload_round(Stream& stream, const ChunkTable& chunks, const SignRound& round) {
  DeviceStream& device = device::stream_of(stream);
  device::HeldRound held{.count = static_cast<std::uint32_t>(round.exchanges.size()), .hop = round.hop};
  if (round.snapshot.is_flat()) {
    held.flat = round.snapshot.flat().data();
  } else {
    std::vector<device::SnapshotTensor> tensors;
    for (const Chunk& tensor : chunks.chunks()) {
      round.snapshot.subspan(tensor.first, tensor.count).for_each_segment([&](const VectorSegment& segment) {
        GOSSAMER_CHECK(segment.count == tensor.count && segment.data && segment.type != FloatType::fp16,
                       "each tensor of a snapshot must lie within one fp32 or bf16 segment");
        tensors.push_back({segment.data, segment.type == FloatType::bf16});
      });
    }
    GOSSAMER_TRY_ASSIGN(const std::byte* const table, device.constant(std::as_bytes(std::span(tensors))));
    held.tensors = reinterpret_cast<const device::SnapshotTensor*>(table);
  }
  if (round.exchanges.empty()) return held;
  GOSSAMER_TRY_ASSIGN(std::byte* const table, device.scratch(round.exchanges.size_bytes()));
  device.upload(round.exchanges.data(), table, round.exchanges.size_bytes());
  held.exchanges = reinterpret_cast<const HeldExchange*>(table);
  return held;
}

Failure mixing_overflows() { return fail(Errc::diverged, "mixing with a neighbour's model overflows fp32"); }

// Adds the squares of all parts to *squared_norm, unless that is null.
Result<> add_part_squares(const std::vector<double>& squares, double* squared_norm) {
  const double moved = sum_of_chunks(squares.size(), [&](std::size_t part) { return squares[part]; });
  if (!std::isfinite(moved)) return mixing_overflows();
  if (squared_norm != nullptr) *squared_norm += moved;
  return {};
}

template <class T>
Result<std::vector<T>> host_copy(Stream& stream, std::span<const T> on_device) {
  std::vector<T> values(on_device.size());
  device::stream_of(stream).download(on_device.data(), values.data(), on_device.size_bytes());
  GOSSAMER_TRY(stream.finish());
  return values;
}

// These functions explain an error of a kernel by repeating its checks on the host.

Result<> diagnose_pack(Stream& stream, const Layout& layout, std::span<const float> x) {
  GOSSAMER_TRY_ASSIGN(const auto values, host_copy(stream, x));
  std::vector<std::byte> packed(reference_size(layout));
  Stream host;
  return pack_reference(host, layout, values, packed);
}

Result<> diagnose_unpack(Stream& stream, const Layout& layout, std::span<const std::byte> packed) {
  GOSSAMER_TRY_ASSIGN(const auto bytes, host_copy(stream, packed));
  std::vector<float> x(layout.size());
  Stream host;
  return unpack_reference(host, layout, bytes, x);
}

Result<> diagnose_encode(Stream& stream, const Layout& layout, VectorView x,
                         std::span<const std::byte> reference) {
  Stream host;
  std::vector<float> values(x.size());
  x.for_each_segment([&](const VectorSegment& segment) {
    const OnHost<std::byte> copy(&stream, segment.bytes());
    const VectorSegment on_host[] = {
        {const_cast<std::byte*>(copy.span().data()), 0, segment.count, segment.type}};
    read_view(host, VectorView(on_host), std::span(values).subspan(segment.offset, segment.count));
  });
  GOSSAMER_TRY_ASSIGN(const auto bytes, host_copy(stream, reference));
  std::vector<std::byte> payload(EdgeFormat(layout, bytes).header.used);
  GOSSAMER_TRY(encode_signs(host, layout, values, bytes, payload));
  return {};
}

// Validates payloads in the stream's memory, and waits for a device.
Result<> check_signs(Stream& stream, const Layout& layout,
                     const std::vector<std::span<const std::byte>>& payloads) {
  const TilePayload signs = sign_format();
  const ChunkTable chunks = signs.table(layout);
  for (const std::span<const std::byte> payload : payloads) {
    const OnHost<std::byte> bytes(&stream, payload);
    GOSSAMER_TRY(stream.finish());
    GOSSAMER_TRY(signs.check(bytes.span(), layout, chunks));
  }
  return {};
}

std::size_t count_reference_tiles(const Layout& layout) {
  std::size_t tiles = 0;
  for (const Tensor& tensor : layout.tensors()) tiles += tile_count(tensor.count);
  return tiles;
}

template <class T>
T payload_field(std::span<const std::byte> payload, std::size_t offset) {
  T value;
  std::memcpy(&value, payload.data() + offset, sizeof value);
  return value;
}

}  // namespace

std::size_t reference_size(const Layout& layout) {
  return padded(2 * layout.size() + sizeof(ReferenceFormat) * count_reference_tiles(layout), 16);
}

Result<> pack_reference(Stream& stream, const Layout& layout, std::span<const float> x,
                        std::span<std::byte> packed) {
  GOSSAMER_CHECK(x.size() == layout.size(), "the input size must match the layout");
  const EdgeFormat format(layout, packed);
  const std::span<std::byte> padding =
      packed.subspan(2 * layout.size() + sizeof(ReferenceFormat) * format.chunks.tiles());
  if (stream.kind() != MemoryKind::host)
    return format.launch(
        stream, device::PackReference{.x = x.data(), .padding = static_cast<unsigned>(padding.size())},
        [&stream, &layout, x] { return diagnose_pack(stream, layout, x); });

  std::ranges::fill(padding, std::byte{0});
  const bool finite = format.all_parts(stream, [&, &kernels = best_kernels()](const EdgePart& part) {
    return kernels.pack_reference(x.data() + part.first, part.count, part.reference);
  });
  if (!finite) return encode_error(kReferenceName, {.x = x}, layout, 0, layout.size());
  return {};
}

Result<> pack_reference_slice(Stream& stream, const Layout& layout, const Layout& slice,
                              std::span<const float> x, std::span<std::byte> packed) {
  if (slice.size() == layout.size()) {
    GOSSAMER_TRY(pack_reference(stream, layout, x, packed));
    return stream.finish();
  }
  Buffer<std::byte> part(&stream, reference_size(slice));
  GOSSAMER_TRY(pack_reference(stream, slice, x, part.span()));
  const auto place = [&](std::size_t from, std::size_t to, std::size_t size) {
    if (stream.kind() == MemoryKind::host)
      std::copy_n(part.span().data() + from, size, packed.data() + to);
    else
      device::stream_of(stream).copy(part.span().data() + from, packed.data() + to, size);
  };
  const std::size_t first = slice.origin().offset - layout.origin().offset;
  place(0, 2 * first, 2 * slice.size());
  place(2 * slice.size(),
        2 * layout.size() + sizeof(ReferenceFormat) * count_reference_tiles(layout.slice(0, first)),
        sizeof(ReferenceFormat) * count_reference_tiles(slice));
  return stream.finish();
}

Result<> unpack_reference(Stream& stream, const Layout& layout, std::span<const std::byte> packed,
                          std::span<float> x) {
  GOSSAMER_CHECK(x.size() == layout.size(), "the output size must match the layout");
  GOSSAMER_TRY(check_size(kReferenceName, packed.size(), reference_size(layout)));
  const EdgeFormat format(layout, packed);
  if (stream.kind() != MemoryKind::host)
    return format.launch(stream, device::UnpackReference{.x = x.data()},
                         [&stream, &layout, packed] { return diagnose_unpack(stream, layout, packed); });

  const bool finite = format.all_parts(stream, [&, &kernels = best_kernels()](const EdgePart& part) {
    return kernels.unpack_reference(part.reference, part.count, x.data() + part.first);
  });
  if (!finite) return fail(Errc::corrupt, "edge reference payload: a value is NaN or infinite");
  return {};
}

Result<std::size_t> encode_signs(Stream& stream, const Layout& layout, std::span<const float> x,
                                 std::span<const std::byte> reference, std::span<std::byte> payload) {
  return encode_hop(stream, layout, {std::span(const_cast<float*>(x.data()), x.size())}, reference, payload);
}

Result<std::size_t> encode_hop(Stream& stream, const Layout& layout, const SignRound& round,
                               std::span<const std::byte> reference, std::span<std::byte> payload) {
  const VectorView x = round.snapshot;
  GOSSAMER_CHECK(x.size() == layout.size(), "the input size must match the layout");
  const EdgeFormat format(layout, reference);
  const std::size_t size = format.header.used;
  GOSSAMER_CHECK(payload.size() >= size, "the output buffer is smaller than capacity()");
  if (stream.kind() != MemoryKind::host) {
    GOSSAMER_TRY_ASSIGN(const device::HeldRound held, upload_round(stream, format.chunks, round));
    const device::EncodeSigns kernel{.round = held,
                                     .payload = payload.data(),
                                     .header = format.header,
                                     .scales_end = format.signs.scales_end(format.chunks),
                                     .codes_at = format.signs.codes_at(format.chunks)};
    const auto diagnose = [&stream, &layout, x, reference] {
      return diagnose_encode(stream, layout, x, reference);
    };
    GOSSAMER_TRY(format.launch(stream, kernel, diagnose));
    return size;
  }

  const bool fits = format.all_parts(stream, [&, &kernels = best_kernels()](const EdgePart& part) {
    FloatWindow snapshot(x);
    PartReplay replay(round, part, false);
    const float* const model = replay.mix_earlier_hops(snapshot.open(part.first, part.count));
    const ReferenceTiles tiles = replay.current(const_cast<std::byte*>(reference.data()));
    return replay.finite() && kernels.encode_signs(model, tiles, part.count, payload.data() + part.codes,
                                                   payload.data() + part.scales);
  });
  if (!fits && !round.exchanges.empty()) return mixing_overflows();
  if (!fits) {
    std::vector<float> model(layout.size()), values(layout.size());
    read_view(stream, x, model);
    GOSSAMER_TRY(unpack_reference(stream, layout, reference, values));
    return encode_error(codec_name(CodecId::sign), {EncodeOf::difference, model, values}, layout, 0,
                        x.size());
  }
  format.signs.write_header_and_padding(layout, format.chunks, payload);
  return size;
}

Result<> mix_signs(Stream& stream, const Layout& layout, const SignMix& mix) {
  GOSSAMER_CHECK(mix.x.size() == layout.size() && mix.out.size() == layout.size() &&
                     (mix.origin.empty() || mix.origin.size() == layout.size()),
                 "vector sizes must match the layout");
  const EdgeFormat format(layout, mix.reference);
  if (stream.kind() != MemoryKind::host) {
    for (const std::span<const std::byte> payload : {mix.own, mix.theirs})
      GOSSAMER_TRY(check_size(codec_name(CodecId::sign), payload.size(), format.header.used));
    const device::MixSigns kernel{.own = mix.own.data(),
                                  .theirs = mix.theirs.data(),
                                  .weight = mix.weight,
                                  .x = mix.x.data(),
                                  .origin = mix.origin.empty() ? nullptr : mix.origin.data(),
                                  .out = mix.out.data(),
                                  .squared_norm = mix.squared_norm,
                                  .expected = format.header};
    return format.launch(stream, kernel, [&stream, &layout, mix] {
      return check_signs(stream, layout, {mix.own, mix.theirs});
    });
  }

  for (const std::span<const std::byte> payload : {mix.own, mix.theirs})
    GOSSAMER_TRY(format.signs.check(payload, layout, format.chunks));
  std::vector<double> squares(format.chunks.parts());
  const bool finite = format.all_parts(stream, [&, &kernels = best_kernels()](const EdgePart& part) {
    return kernels.mix_signs({.own = {mix.own.data() + part.codes, mix.own.data() + part.scales},
                              .theirs = {mix.theirs.data() + part.codes, mix.theirs.data() + part.scales},
                              .weight = mix.weight,
                              .reference = part.reference,
                              .x = mix.x.data() + part.first,
                              .origin = mix.origin.empty() ? nullptr : mix.origin.data() + part.first,
                              .out = mix.out.data() + part.first,
                              .count = part.count},
                             &squares[part.index]);
  });
  return finite ? add_part_squares(squares, mix.squared_norm) : mixing_overflows();
}

Result<double> sign_disagreement(Stream& stream, const Layout& layout, std::span<const std::byte> own,
                                 std::span<const std::byte> theirs) {
  for (const std::span<const std::byte> payload : {own, theirs})
    GOSSAMER_TRY(check_signs_size(layout, payload));
  GOSSAMER_TRY(stream.finish());  // OnHost would not report an error
  const OnHost<std::byte> q(&stream, own), p(&stream, theirs);
  const TilePayload signs = sign_format();
  const ChunkTable chunks = signs.table(layout);
  double differing = 0, all = 0;
  for (const Chunk& chunk : chunks.chunks()) {
    for (std::size_t tile = 0; tile < tile_count(chunk.count); ++tile) {
      const std::size_t count = std::min<std::size_t>(kTile, chunk.count - tile * kTile);
      const std::size_t codes = signs.codes_at(chunks) + chunk.codes + tile * tile_stride(Code::sign, kTile);
      int flips = 0;
      for (std::size_t at = codes; at < codes + tile_stride(Code::sign, count); at += sizeof(std::uint32_t))
        flips += std::popcount(payload_field<std::uint32_t>(q.span(), at) ^
                               payload_field<std::uint32_t>(p.span(), at));
      const std::size_t scale_at = signs.scale_at(chunks, chunk, tile);
      const double scale = common_scale(payload_field<std::uint16_t>(q.span(), scale_at),
                                        payload_field<std::uint16_t>(p.span(), scale_at));
      differing += scale * scale * flips;
      all += scale * scale * static_cast<double>(count);
    }
  }
  return all > 0 ? differing / all : 0.0;
}

std::size_t signs_size(const Layout& layout) {
  const TilePayload signs = sign_format();
  return signs.size_of(signs.table(layout));
}

Result<> check_signs_size(const Layout& layout, std::span<const std::byte> payload) {
  return check_size(codec_name(CodecId::sign), payload.size(), signs_size(layout));
}

Result<> hold_signs(Stream& stream, const Layout& layout, std::span<const std::byte> payload,
                    std::span<std::byte> copy) {
  GOSSAMER_TRY(check_signs_size(layout, payload));
  GOSSAMER_CHECK(copy.size() >= payload.size(), "the copy is smaller than the payload");
  if (stream.kind() == MemoryKind::host) {
    std::ranges::copy(payload, copy.begin());
    return check_signs(stream, layout, {copy.first(payload.size())});
  }
  const TilePayload signs = sign_format();
  const ChunkTable chunks = signs.table(layout);
  DeviceStream& device = device::stream_of(stream);
  device::Status* const status =
      device.defer([&stream, &layout, payload] { return check_signs(stream, layout, {payload}); });
  device.launch(device::HoldSigns{payload.data(), copy.data(), signs.header(layout, chunks),
                                  signs.scales_end(chunks), status});
  return {};
}

Result<> finish_round(Stream& stream, const Layout& layout, const SignRound& round, double* squared_norm) {
  GOSSAMER_CHECK(round.snapshot.size() == layout.size(), "the snapshot's size must match the layout");
  if (round.exchanges.empty()) {
    if (round.in_place) return {};
    const VectorSegment zeros[] = {{.count = layout.size()}};
    copy_view(stream, VectorView(zeros), round.snapshot);
    return {};
  }
  const EdgeFormat format(layout, {round.exchanges.front().reference, reference_size(layout)});
  std::vector<std::span<const std::byte>> untrusted;
  for (const HeldExchange& exchange : round.exchanges)
    if (exchange.hop == round.hop) untrusted.emplace_back(exchange.theirs, format.header.used);
  const auto check = [&stream, &layout, untrusted] { return check_signs(stream, layout, untrusted); };
  if (stream.kind() != MemoryKind::host) {
    GOSSAMER_TRY_ASSIGN(const device::HeldRound held, upload_round(stream, format.chunks, round));
    const device::FinishRound kernel{.round = held,
                                     .in_place = round.in_place.has_value(),
                                     .rounding = static_cast<std::uint32_t>(round.in_place.value_or(0)),
                                     .squared_norm = squared_norm,
                                     .expected = format.header};
    return format.launch(stream, kernel, check);
  }

  GOSSAMER_TRY(check());
  std::vector<double> squares(format.chunks.parts());
  const bool finite = format.all_parts(stream, [&](const EdgePart& part) {
    FloatWindow snapshot(round.snapshot);
    float* const values = snapshot.open(part.first, part.count);
    PartReplay replay(round, part, true);
    replay.mix_hop(round.hop, replay.mix_earlier_hops(values), round.in_place ? nullptr : values, values);
    snapshot.write_back(round.in_place);
    squares[part.index] = replay.squares();
    return replay.finite();
  });
  return finite ? add_part_squares(squares, squared_norm) : mixing_overflows();
}

}  // namespace gossamer
