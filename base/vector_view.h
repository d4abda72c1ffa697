// A view of a model or gradient that need not be stored as one fp32 array.
//
// kernels/convert.h reads and writes views.
#pragma once

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include "base/check.h"

namespace gossamer {

enum class FloatType : std::uint8_t { fp32, bf16, fp16 };

// Consecutive elements of a vector that are also consecutive in memory, such as one parameter tensor.
struct VectorSegment {
  void* data = nullptr;    // null reads as zeros and ignores writes
  std::size_t offset = 0;  // index of the first element in the vector
  std::size_t count = 0;
  FloatType type = FloatType::fp32;

  std::size_t element_size() const { return type == FloatType::fp32 ? 4 : 2; }
  std::span<std::byte> bytes() const { return {static_cast<std::byte*>(data), count * element_size()}; }
};

// Refers to either one fp32 array or a list of segments, in host or device memory. Owns neither.
class VectorView {
 public:
  VectorView() = default;
  template <std::convertible_to<std::span<float>> Array>
  VectorView(Array&& array) {
    const std::span<float> values = std::forward<Array>(array);
    data_ = values.data();
    size_ = values.size();
  }
  // REQUIRES: the segments cover the vector in order, and there is at least one.
  explicit VectorView(std::span<const VectorSegment> segments)
      : segments_(segments), size_(segments.back().offset + segments.back().count) {}

  std::size_t size() const { return size_; }
  bool is_flat() const { return segments_.empty(); }
  std::span<float> flat() const {
    GOSSAMER_CHECK(is_flat(), "expected a contiguous fp32 vector");
    return {data_ + offset_, size_};
  }

  // Whether both are views of the same array or list.
  bool operator==(const VectorView& other) const {
    if (is_flat() && other.is_flat()) return flat().data() == other.flat().data() && size_ == other.size_;
    return segments_.data() == other.segments_.data() && offset_ == other.offset_ && size_ == other.size_;
  }

  VectorView subspan(std::size_t offset, std::size_t count) const {
    VectorView range = *this;
    range.offset_ += offset;
    range.size_ = count;
    return range;
  }

  // Calls visit(VectorSegment) for the non-empty segments, clipped to this view and with offsets relative to
  // it.
  template <class Visit>
  void for_each_segment(const Visit& visit) const {
    if (size_ == 0) return;
    if (is_flat()) return visit(VectorSegment{data_ + offset_, 0, size_});
    auto next = std::ranges::upper_bound(segments_, offset_, {}, &VectorSegment::offset) - 1;
    for (std::size_t done = 0; done < size_; ++next) {
      const std::size_t skipped = offset_ + done - next->offset;
      const std::size_t count = std::min(next->count - skipped, size_ - done);
      const std::size_t bytes = skipped * next->element_size();
      void* const data = next->data ? static_cast<std::byte*>(next->data) + bytes : nullptr;
      if (count > 0) visit(VectorSegment{data, done, count, next->type});
      done += count;
    }
  }

 private:
  float* data_ = nullptr;
  std::span<const VectorSegment> segments_;
  std::size_t offset_ = 0, size_ = 0;
};

}  // namespace gossamer
