// The payloads in which exact all-reduces send gradients and their partial sums.
//
// As with DDP, bf16 gradients travel as bf16: a peer adds in fp32, and rounds to nearest even when it sends.
// All other elements travel as fp32, including fp16 ones, whose sums could overflow. A payload holds the fp32
// elements of a range and then the bf16 ones, so it needs no padding.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/memory.h"
#include "base/vector_view.h"

namespace gossamer {

class GradientFormat {
 public:
  GradientFormat() = default;  // fp32 for all elements
  explicit GradientFormat(const Layout& layout);
  explicit GradientFormat(VectorView gradient);
  // The inverse of bf16_bounds(), for a gradient of `count` elements. Returns nullopt for invalid bounds.
  static std::optional<GradientFormat> from_bf16_bounds(std::span<const std::uint64_t> bounds,
                                                        std::uint64_t count);
  // The begin and the end of each run of bf16 elements, as one strictly increasing list of indices.
  std::vector<std::uint64_t> bf16_bounds() const;

  friend bool operator==(const GradientFormat&, const GradientFormat&) = default;

  bool is_fp32() const { return runs_.empty(); }
  // The format of `count` elements from `begin`.
  GradientFormat slice(std::size_t begin, std::size_t count) const;

  // The bytes of a payload with all `count` elements that this format describes.
  std::size_t payload_size(std::size_t count) const;
  // Convert between such a payload, which must be aligned to 4 bytes, and its values. Both are in the
  // stream's memory.
  void encode(Stream& stream, std::span<const float> values, std::byte* payload) const;
  void decode(Stream& stream, const std::byte* payload, std::span<float> values) const;

 private:
  struct Run {
    std::uint64_t begin = 0;
    std::uint64_t end = 0;
    friend bool operator==(const Run&, const Run&) = default;
  };

  void add(std::uint64_t begin, std::uint64_t end);
  std::size_t bf16_count() const;
  std::vector<VectorSegment> segments(std::byte* payload, std::size_t count) const;

  std::vector<Run> runs_;  // the bf16 elements: sorted, and neither empty nor adjacent
};

}  // namespace gossamer
