// Positions of the parameter tensors in a flat vector.
//
// A model is stored as one contiguous float32 vector. Per-tensor compression, bucketing and safetensors
// export use its Layout to locate each tensor.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace gossamer {

struct Tensor {
  std::string name;
  std::vector<std::size_t> shape;  // row-major
  std::size_t offset = 0;          // in elements, from the start of the flat vector
  std::size_t count = 0;           // number of elements (the product of `shape`)
  bool bf16 = false;  // always passed as a bf16 segment (vector_view.h), so copies can use bf16 too
  // A vector of at most 16,384 elements, such as a bias or a normalization weight, or any tensor of fewer
  // than 1,024. The parts of a sliced tensor inherit this.
  bool small = false;
};

// Contiguous tensors in order of increasing offset. Const methods are thread-safe.
class Layout {
 public:
  Layout() = default;

  // Appends a tensor.
  void add(std::string name, std::vector<std::size_t> shape, bool bf16 = false);

  // Returns a layout with one unnamed tensor of `count` elements.
  static Layout flat(std::size_t count);

  std::size_t size() const { return size_; }  // total number of elements
  const std::vector<Tensor>& tensors() const { return tensors_; }

  // Position of a slice within its parent layout. All zero if this layout is not a slice.
  struct Origin {
    std::size_t offset = 0;         // in elements, from the start of the vector
    std::size_t tensor = 0;         // index of the first tensor
    std::size_t tensor_offset = 0;  // in elements, from the start of that tensor
  };

  // Returns the layout of `count` elements from `offset`. Partially covered tensors become one-dimensional.
  // REQUIRES: the range is within this layout.
  Layout slice(std::size_t offset, std::size_t count) const;
  const Origin& origin() const { return origin_; }
  std::size_t full_size() const { return size_ + excluded_; }  // size() before slicing

 private:
  Origin origin_;
  std::size_t excluded_ = 0;  // elements of the parent layout outside this slice
  std::vector<Tensor> tensors_;
  std::size_t size_ = 0;
};

// A group of consecutive tensors that are exchanged together.
struct Bucket {
  std::size_t offset = 0;  // index of the bucket's first element in the full vector
  Layout layout;           // tensor offsets are relative to the bucket
};

// Splits a layout at tensor boundaries into at most `max_buckets` buckets, ordered by offset. Buckets are
// filled starting from the last tensor, because the backward pass produces those gradients first. Every
// bucket except the first has at least `min_elements` elements.
// REQUIRES: max_buckets >= 1.
std::vector<Bucket> split_layout(const Layout& layout, std::size_t min_elements, std::size_t max_buckets);

}  // namespace gossamer
