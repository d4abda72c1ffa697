// Codec header, and unaligned little-endian loads and stores.
//
// Every payload starts with this 64-byte header, except for codec `none`. The data after it is described in
// kernels/tile_payload.h, kernels/sparse_payload.h and kernels/low_rank_payload.h.
//
// Sender and receiver both derive the chunk table from the layout, so the header contains only its hash. The
// decoder validates a header by comparing it with the one it would produce itself.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <type_traits>

namespace gossamer {

static_assert(std::endian::native == std::endian::little, "the wire format requires a little-endian host");

template <class T>
requires std::is_arithmetic_v<T> T load(const std::byte* from) {
  T value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

template <class T>
requires std::is_arithmetic_v<T>
void store(T value, std::byte* to) { std::memcpy(to, &value, sizeof value); }

constexpr std::size_t padded(std::size_t bytes, std::size_t to) { return (bytes + to - 1) / to * to; }

inline constexpr std::uint32_t kCodecMagic = 0x50434753;  // "GSCP"
inline constexpr std::uint16_t kCodecVersion = 1;         // decoders reject all other versions

struct CodecHeader {
  std::uint32_t magic = kCodecMagic;
  std::uint16_t version = kCodecVersion;
  std::uint16_t codec = 0;   // CodecId
  std::uint8_t code = 0;     // element format (enum Code)
  std::uint8_t norm = 0;     // Norm used by the quantizer
  std::uint8_t scope = 0;    // Scope
  std::uint8_t flags = 0;    // kOneScale, kUnbiased, kBf16Scales
  std::uint32_t levels = 0;  // number of quantization levels, or the rank for low-rank
  std::uint64_t count = 0;   // number of elements
  std::uint64_t used = 0;    // payload size in bytes, including this header
  std::uint64_t seed = 0;    // random-k only: lets the decoder regenerate the indices
  double parameter = 0;      // top-k and random-k: the ratio; threshold: the threshold; else 0
  std::uint64_t layout = 0;  // hash of the chunk table
  std::uint32_t chunks = 0;
  std::uint32_t reserved = 0;
};
static_assert(sizeof(CodecHeader) == 64 && std::is_trivially_copyable_v<CodecHeader>);

inline constexpr std::uint8_t kOneScale = 1;  // one scale per chunk instead of per tile
inline constexpr std::uint8_t kUnbiased = 2;
inline constexpr std::uint8_t kBf16Scales = 4;  // only in the payloads of kernels/edge_reference.h
inline constexpr std::size_t kCodecHeaderSize = sizeof(CodecHeader);

}  // namespace gossamer
