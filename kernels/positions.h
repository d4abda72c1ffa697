// Index encoding for sparse payloads with k of n elements.
//
// The smallest of three formats is chosen, based only on n and k:
//
//   bitmap  one bit per element                                        k above about n/8
//   bytes   a u8 count per 256 elements, and a u8 offset per index     k in between
//   words   a u32 count per 65,536 elements, and a u16 offset each     k below about n/256
//
// Indices are strictly increasing. In `bytes`, a count of 255 means 255 or 256 elements and always has 256
// offsets. With 255 elements the last offset is a padding 0, which is recognizable because it is out of
// order.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace gossamer {

enum class PositionForm : std::uint8_t { bitmap, bytes, words };

PositionForm position_form(std::size_t n, std::size_t k);

// Returns the maximum encoded size in bytes of k indices in [0, n).
std::size_t positions_capacity(std::size_t n, std::size_t k);

// Encodes strictly increasing indices in [0, n) and returns the size in bytes.
std::size_t write_positions(std::span<const std::uint64_t> indices, std::size_t n, std::byte* to);

// Decodes k indices from untrusted bytes. On success, returns null and guarantees that `indices` is strictly
// increasing and in [0, n). Otherwise returns an error message.
const char* read_positions(std::span<const std::byte> from, std::size_t n, std::size_t k,
                           std::vector<std::uint64_t>* indices);

}  // namespace gossamer
