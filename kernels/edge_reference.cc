#include "kernels/edge_reference.h"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <vector>

#include "base/check.h"
#include "kernels/device/codec.h"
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
};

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
                .scales = signs.scale_at(chunks, chunk, tile)}))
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

  const TilePayload signs{CompressionOptions{.codec = CodecId::sign}, kSignScaleBytes};
  const ChunkTable chunks;
  const CodecHeader header;
  ReferenceTiles reference;
};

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

Result<> diagnose_encode(Stream& stream, const Layout& layout, std::span<const float> x,
                         std::span<const std::byte> reference) {
  GOSSAMER_TRY_ASSIGN(const auto values, host_copy(stream, x));
  GOSSAMER_TRY_ASSIGN(const auto bytes, host_copy(stream, reference));
  std::vector<std::byte> payload(EdgeFormat(layout, bytes).header.used);
  Stream host;
  GOSSAMER_TRY(encode_signs(host, layout, values, bytes, payload));
  return {};
}

Result<> diagnose_mix(Stream& stream, const Layout& layout, const SignMix& mix) {
  const EdgeFormat format(layout, mix.reference);
  for (const std::span<const std::byte> payload : {mix.own, mix.theirs}) {
    GOSSAMER_TRY_ASSIGN(const auto bytes, host_copy(stream, payload));
    GOSSAMER_TRY(format.signs.check(bytes, layout, format.chunks));
  }
  return {};
}

}  // namespace

std::size_t reference_size(const Layout& layout) {
  std::size_t tiles = 0;
  for (const Tensor& tensor : layout.tensors()) tiles += tile_count(tensor.count);
  return padded(2 * layout.size() + sizeof(ReferenceFormat) * tiles, 16);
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
  GOSSAMER_CHECK(x.size() == layout.size(), "the input size must match the layout");
  const EdgeFormat format(layout, reference);
  const std::size_t size = format.header.used;
  GOSSAMER_CHECK(payload.size() >= size, "the output buffer is smaller than capacity()");
  if (stream.kind() != MemoryKind::host) {
    const device::EncodeSigns kernel{.x = x.data(),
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
    return kernels.encode_signs(x.data() + part.first, part.reference, part.count,
                                payload.data() + part.codes, payload.data() + part.scales);
  });
  if (!fits) {
    std::vector<float> values(layout.size());
    GOSSAMER_TRY(unpack_reference(stream, layout, reference, values));
    return encode_error(codec_name(CodecId::sign), {EncodeOf::difference, x, values}, layout, 0, x.size());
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
    return format.launch(stream, kernel,
                         [&stream, &layout, mix] { return diagnose_mix(stream, layout, mix); });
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
  const double moved = sum_of_chunks(squares.size(), [&](std::size_t part) { return squares[part]; });
  if (!finite || !std::isfinite(moved))
    return fail(Errc::diverged, "mixing with a neighbour's model overflows fp32");
  if (mix.squared_norm != nullptr) *mix.squared_norm += moved;
  return {};
}

}  // namespace gossamer
