// Block-wise quantization in tiles of 256 elements.
//
// A chunk (a tensor or the whole model) is split into tiles, the last of which may be partial. Each tile is
// encoded as one float32 scale plus one code (a quantized value) per element. Tiles are independent and can
// be processed in parallel.
//
// kernels/codes.h and kernels/scalar/ define the output, which all other implementations match bitwise.
//
// With S = tile_stride(), the size of a tile's codes in bytes, element i is packed as follows:
//
//   8, 16, 32 bits  sequentially
//   4 bits          nibble i / S of byte i mod S, least significant first (S = 128 for a full tile)
//   2 bits          bit pair i / S of byte i mod S, least significant first (S = 64 for a full tile)
//   1 bit           bit i mod 8 of byte i / 8
//
// This packing lets a GPU thread write whole words for its elements (kernels/draws.h), and needs no SIMD
// shuffles. Tiles are contiguous, and each chunk's codes are zero-padded to a multiple of 8 bytes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

namespace gossamer {

inline constexpr std::size_t kTile = 256;

// Element formats. These values are part of the wire format and must never be reused.
enum class Code : std::uint8_t {
  f32 = 0,          // uncompressed
  f16 = 1,          // fp16 of x / scale, where a power-of-two scale puts the maximum in [2^14, 2^15)
  bf16 = 2,         // upper half of a float32, rounded to nearest even; no scale
  e4m3 = 3,         // 8-bit float of x * 448 / max
  nearest8 = 4,     // integers -127 .. 127, rounded to nearest even
  nearest4 = 5,     // integers -7 .. 7, rounded to nearest even
  stochastic8 = 6,  // integers of up to 8 bits, with unbiased stochastic rounding
  stochastic4 = 7,
  stochastic2 = 8,
  sign = 9,       // 1 for x < 0; the scale is the mean magnitude
  natural = 10,   // sign and exponent, with stochastic rounding to a power of two
  dither8 = 11,   // integers -127 .. 127 times a power of two, rounded stochastically; see is_split()
  dither16 = 12,  // the same with 8 more bits, for the small tensors of a dither8 payload
};
inline constexpr std::size_t kCodes = 13;

constexpr std::size_t code_bits(Code code) {
  constexpr std::uint8_t kBits[kCodes] = {32, 16, 16, 8, 8, 4, 8, 4, 2, 1, 8, 8, 16};
  return kBits[static_cast<std::size_t>(code)];
}
constexpr bool has_scale(Code code) { return code != Code::f32 && code != Code::bf16; }
constexpr bool is_stochastic(Code code) { return code >= Code::stochastic8 && code <= Code::stochastic2; }
constexpr bool is_dithered(Code code) { return code == Code::dither8 || code == Code::dither16; }
constexpr bool uses_rng(Code code) {
  return is_stochastic(code) || is_dithered(code) || code == Code::natural;
}

// Dispatches a run-time Code to a template: returns run(std::integral_constant<Code, code>()).
template <class Run>
constexpr auto with_code(Code code, const Run& run) {
  switch (code) {
    case Code::f32: return run(std::integral_constant<Code, Code::f32>());
    case Code::f16: return run(std::integral_constant<Code, Code::f16>());
    case Code::bf16: return run(std::integral_constant<Code, Code::bf16>());
    case Code::e4m3: return run(std::integral_constant<Code, Code::e4m3>());
    case Code::nearest8: return run(std::integral_constant<Code, Code::nearest8>());
    case Code::nearest4: return run(std::integral_constant<Code, Code::nearest4>());
    case Code::stochastic8: return run(std::integral_constant<Code, Code::stochastic8>());
    case Code::stochastic4: return run(std::integral_constant<Code, Code::stochastic4>());
    case Code::stochastic2: return run(std::integral_constant<Code, Code::stochastic2>());
    case Code::sign: return run(std::integral_constant<Code, Code::sign>());
    case Code::dither8: return run(std::integral_constant<Code, Code::dither8>());
    case Code::dither16: return run(std::integral_constant<Code, Code::dither16>());
    case Code::natural: break;
  }
  return run(std::integral_constant<Code, Code::natural>());
}

constexpr std::size_t tile_count(std::size_t elements) {
  return elements / kTile + (elements % kTile != 0 ? 1 : 0);
}

// Returns the size in bytes of the codes for a tile of 1 to 256 elements.
constexpr std::size_t tile_stride(Code code, std::size_t count) {
  const std::size_t bits = code_bits(code);
  if (count == kTile || bits >= 8) return count * bits / 8;
  return (count * bits + 31) / 32 * 4;
}

// Returns the padded size in bytes of a chunk's codes.
constexpr std::size_t chunk_code_bytes(Code code, std::size_t elements) {
  const std::size_t tail = elements % kTile;
  return (elements / kTile * tile_stride(code, kTile) + (tail != 0 ? tile_stride(code, tail) : 0) + 7) / 8 *
         8;
}

enum class Norm : std::uint8_t { max = 0, two = 1 };

// An element format and its parameters, which apply only to stochastic formats.
struct Quantizer {
  Code code = Code::f32;
  Norm norm = Norm::max;     // norm used for normalization
  std::uint32_t levels = 1;  // highest level s: at most 127, 7 or 1 for 8, 4 or 2 bits
  float divisor = 1;         // scale = norm / divisor; unbiased if divisor = s
};

// Selects the vector to encode. `memory` is the caller's state: a replica or an error-feedback residual.
enum class EncodeOf : std::uint8_t {
  plain,       // x
  difference,  // d = x - memory; then memory += decoded(d)
  feedback,    // v = x + memory; then memory = v - decoded(v) and, if set, reconstructed = decoded(v)
};

// A range of a vector that is compressed independently (kernels/chunks.h).
struct Chunk {
  std::size_t first = 0;            // offset in the vector
  std::size_t count = 0;            // number of elements
  std::uint64_t first_tile = 0;     // global index of its first tile
  std::uint64_t first_part = 0;     // global index of its first block of kSumChunk elements
  std::size_t codes = 0;            // byte offset within the code section (host) or the payload (device)
  std::size_t scales = 0;           // device only: byte offset of its first scale in the payload
  std::uint64_t skipped_tiles = 0;  // tiles before a Layout::slice(); added to the RNG tile index
  std::uint64_t precise = 0;        // 1 if it has Code::dither16 instead of the payload's code
  std::uint32_t number = 0;         // tensor index in the layout; selects the random stream
  float divisor = 1;                // device only: Quantizer::divisor for this chunk

  constexpr Code code(Code of_payload) const { return precise != 0 ? Code::dither16 : of_payload; }
};
static_assert(sizeof(Chunk) == 72, "tables are compared by their bytes, so there must be no padding");

// The arguments of Kernels::encode: consecutive tiles of one chunk.
struct EncodeTiles {
  Quantizer quantizer;
  EncodeOf source = EncodeOf::plain;
  const float* x = nullptr;  // the first element of the first tile
  float* memory = nullptr;   // replica or residual, at the same offset as x
  float* reconstructed = nullptr;
  std::size_t count = 0;         // elements; a multiple of 256 unless the range ends the chunk
  std::uint64_t first_tile = 0;  // index of the first tile within the chunk
  std::uint64_t key = 0;         // Philox key (kernels/draws.h)
  std::uint32_t chunk = 0;       // tensor index in the layout; selects the random stream
  std::byte* codes = nullptr;    // output
  std::byte* scales = nullptr;   // output, one float32 per tile; null for a per-chunk scale
  float measure = 0;             // norm, maximum or mean of the chunk, if `scales` is null
  bool streaming = false;        // write codes with non-temporal stores
};

// The codes of one payload, and its weight in the sum.
struct CodedTiles {
  const std::byte* codes = nullptr;
  const std::byte* scales = nullptr;  // one float32 per tile, or a single one if `one_scale` is set
  bool one_scale = false;
  float weight = 1;
};

enum class DecodeTo : std::uint8_t {
  add,         // out += sum_j w_j q_j, for decoded payloads q_j with weights w_j
  assign,      // out = sum_j w_j q_j
  difference,  // out = sum_j w_j (q_j - local)
  replica,     // out += q; sum += w (out - local); one payload only
  wide,        // wide += w q in fp64; one payload only
};

// The arguments of Kernels::decode: consecutive tiles of one chunk.
struct DecodeTiles {
  Quantizer quantizer;
  DecodeTo target = DecodeTo::add;
  std::span<const CodedTiles> from;  // added in this order
  std::size_t count = 0;             // elements; a multiple of 256 unless the range ends the chunk
  const float* local = nullptr;
  float* out = nullptr;
  float* sum = nullptr;
  double* wide = nullptr;
  double wide_weight = 1;
  bool streaming = false;  // write `out` with non-temporal stores (assign, difference)
};

}  // namespace gossamer
