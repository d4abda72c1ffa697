// Lets a host loop work on a VectorView in blocks that stay in the cache.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "kernels/convert.h"
#include "kernels/reduce.h"

namespace gossamer {

// Presents at most kSumChunk elements of a host vector as floats, in place if possible.
class FloatWindow {
 public:
  explicit FloatWindow(VectorView vector) : vector_(vector) {}

  float* open(std::size_t offset, std::size_t count) {
    offset_ = offset;
    range_ = vector_.subspan(offset, count);
    data_ = buffer_;
    range_.for_each_segment([&](const VectorSegment& segment) {
      if (segment.count == count && segment.type == FloatType::fp32 && segment.data)
        data_ = static_cast<float*>(segment.data);
    });
    if (is_copy()) read_view(stream_, range_, {buffer_, count});
    return data_;
  }

  bool is_copy() const { return data_ == buffer_; }

  // `counter` is that of a write_view() of the whole vector.
  void write_back(std::optional<std::uint64_t> counter = {}) {
    if (counter) *counter += offset_;
    if (is_copy()) write_view(stream_, {buffer_, range_.size()}, range_, counter);
  }

 private:
  Stream stream_;
  VectorView vector_, range_;
  std::size_t offset_ = 0;
  float* data_ = nullptr;
  alignas(64) float buffer_[kSumChunk];
};

}  // namespace gossamer
