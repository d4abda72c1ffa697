// Tiles: how a vector becomes codes, 256 elements at a time.
//
// A chunk (a tensor, or the whole model) is cut into tiles of 256 elements; the last one may be shorter.
// Each tile becomes a scale (one float32) and one code for each element.  Tiles do not depend on each other,
// so they can be encoded in any order and in parallel.
//
// kernels/codes.h and the scalar loops over it (kernels/scalar/) define the bytes; all other implementations
// give the same ones.
//
// Where the code of element i of a tile of `count` elements lies:
//
//   8, 16, 32 bits   in order
//   4 bits           nibble i / S of byte i mod S, the low one first
//   2 bits           pair i / S of byte i mod S, from the low end
//   1 bit            bit i mod 8 of byte i / 8
//
// with S = tile_stride(), the bytes that the codes of the tile take.  A full tile takes 128 bytes with 4 bits
// and 64 with 2 bits.  So a thread that owns elements 4t .. 4t+3 and 128+4t .. 128+4t+3 (kernels/draws.h)
// writes whole words, and SIMD lanes need no shuffle.  Tiles follow each other without gaps.  The codes of a
// chunk are padded with zeros to a multiple of 8 bytes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

namespace gossamer {

inline constexpr std::size_t kTile = 256;

// Values are part of the wire format; never reuse one.
enum class Code : std::uint8_t {
  f32 = 0,          // the float itself
  f16 = 1,          // half precision of x / 2^e, the largest magnitude in [2^14, 2^15); the scale is 2^e
  bf16 = 2,         // upper half of a float32, rounded to nearest even; no scale
  e4m3 = 3,         // 8-bit float of x * 448 / max
  nearest8 = 4,     // integers -127 .. 127, rounded to nearest even
  nearest4 = 5,     // integers -7 .. 7, likewise
  stochastic8 = 6,  // integers of up to 8 bits, rounded at random without bias
  stochastic4 = 7,
  stochastic2 = 8,
  sign = 9,      // 1 for x < 0; the scale is the mean magnitude
  natural = 10,  // sign and exponent, rounded at random to a power of two
};
inline constexpr std::size_t kCodes = 11;

constexpr std::size_t code_bits(Code code) {
  constexpr std::uint8_t kBits[kCodes] = {32, 16, 16, 8, 8, 4, 8, 4, 2, 1, 8};
  return kBits[static_cast<std::size_t>(code)];
}
constexpr bool has_scale(Code code) { return code != Code::f32 && code != Code::bf16; }
constexpr bool is_stochastic(Code code) { return code >= Code::stochastic8 && code <= Code::stochastic2; }
constexpr bool draws_numbers(Code code) { return is_stochastic(code) || code == Code::natural; }

// Returns run(std::integral_constant<Code, code>()).
template <class Run>
auto with_code(Code code, const Run& run) {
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
    case Code::natural: break;
  }
  return run(std::integral_constant<Code, Code::natural>());
}

constexpr std::size_t tile_count(std::size_t elements) {
  return elements / kTile + (elements % kTile != 0 ? 1 : 0);
}

// Bytes of the codes of a tile of 1 .. 256 elements.
constexpr std::size_t tile_stride(Code code, std::size_t count) {
  const std::size_t bits = code_bits(code);
  if (count == kTile || bits >= 8) return count * bits / 8;
  return (count * bits + 31) / 32 * 4;
}

// Bytes of the codes of a chunk.
constexpr std::size_t chunk_code_bytes(Code code, std::size_t elements) {
  const std::size_t tail = elements % kTile;
  return (elements / kTile * tile_stride(code, kTile) + (tail != 0 ? tile_stride(code, tail) : 0) + 7) / 8 *
         8;
}

enum class Norm : std::uint8_t { max = 0, two = 1 };

// A code and its parameters.  Only stochastic codes use those behind `code`.
struct Quantizer {
  Code code = Code::f32;
  Norm norm = Norm::max;     // what the levels divide
  std::uint32_t levels = 1;  // s, the highest level: at most 127, 7 or 1, as the width of the code allows
  float divisor = 1;         // the scale is norm / divisor; with divisor = s, E Q(x) = x
};

// What is encoded.
enum class EncodeOf : std::uint8_t {
  plain,       // x
  difference,  // d = x - memory; then memory += decoded(d)
  feedback,    // v = x + memory; then memory = v - decoded(v), and seen = decoded(v) unless null
};

// A range of a vector that is compressed by itself (kernels/chunks.h).
struct Chunk {
  std::size_t first = 0;         // position of its first element in the vector
  std::size_t count = 0;         // elements
  std::uint64_t first_tile = 0;  // number of its first tile, counted across all chunks
  std::uint64_t first_part = 0;  // its first part of kSumChunk elements, counted likewise
  std::size_t codes = 0;     // byte offset of its codes in the section of codes; on a device, in the payload
  std::size_t scales = 0;    // on a device: byte offset of its first scale in the payload
  std::uint32_t number = 0;  // position of the tensor in the layout; gives each chunk its own random numbers
  float divisor = 1;         // on a device: of its quantizer
};

// The arguments of Kernels::encode: consecutive tiles of one chunk.
struct EncodeTiles {
  Quantizer how;
  EncodeOf source = EncodeOf::plain;
  const float* x = nullptr;  // the first element of the first tile
  float* memory = nullptr;   // the replica or the error, from the same element on
  float* seen = nullptr;
  std::size_t count = 0;         // elements; a multiple of 256 unless the chunk's last tile is among them
  std::uint64_t first_tile = 0;  // number of the first tile within the chunk
  std::uint64_t key = 0;         // of the random numbers (kernels/draws.h)
  std::uint32_t chunk = 0;       // position of the tensor in the layout, for the random numbers
  std::byte* codes = nullptr;    // the codes of the first tile go here
  std::byte* scales = nullptr;   // one float32 per tile; null if `measure` serves the whole chunk
  float measure = 0;             // norm, maximum or mean of the chunk, if `scales` is null
  bool streaming = false;        // write codes past the caches, because they will not be read soon
};

// The codes of one payload, and its weight in the sum.
struct CodedTiles {
  const std::byte* codes = nullptr;
  const std::byte* scales = nullptr;  // one float32 per tile; with `one_scale` the same one for all tiles
  bool one_scale = false;
  float weight = 1;
};

enum class DecodeTo : std::uint8_t {
  add,         // out += sum_j w_j q_j
  assign,      // out = sum_j w_j q_j
  difference,  // out = sum_j w_j (q_j - own)
  replica,      // out += q;  sum += w (out - own)        one payload
  wide,        // wide += w q, in double                 one payload
};

// The arguments of Kernels::decode: consecutive tiles of one chunk.
struct DecodeTiles {
  Quantizer how;
  DecodeTo target = DecodeTo::add;
  std::span<const CodedTiles> from;  // added in this order
  std::size_t count = 0;             // as in EncodeTiles
  const float* local = nullptr;
  float* out = nullptr;
  float* sum = nullptr;
  double* wide = nullptr;
  double wide_weight = 1;
  bool streaming = false;  // write `out` past the caches (assign, difference)
};

}  // namespace gossamer
