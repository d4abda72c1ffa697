// The tensors inside a flat vector.
//
// A model is one contiguous vector of float32; its Layout says where each parameter tensor lies. Per-tensor
// compression, the exchange in parts and safetensors files need it.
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
  std::size_t count = 0;           // elements; the product of shape
};

// Tensors in ascending order, without gaps. Once built, a Layout may be shared between threads.
class Layout {
 public:
  Layout() = default;

  // Appends a tensor after the last one.
  void add(std::string name, std::vector<std::size_t> shape);

  // One unnamed tensor of `count` elements.
  static Layout flat(std::size_t count);

  std::size_t size() const { return size_; }  // elements in all tensors
  const std::vector<Tensor>& tensors() const { return tensors_; }

 private:
  std::vector<Tensor> tensors_;
  std::size_t size_ = 0;
};

// Consecutive tensors, as a layout of their own.
struct Bucket {
  std::size_t offset = 0;  // of its first element in the whole layout
  Layout layout;           // its tensors, with offsets from 0
};

// Cuts a layout between tensors into at most `parts_max` parts, in ascending order. Parts are filled from the
// last tensor on, because a backward pass finishes the last tensors first. Every part but the first has at
// least `least` elements. REQUIRES: parts_max >= 1.
std::vector<Bucket> cut(const Layout& layout, std::size_t least, std::size_t parts_max);

}  // namespace gossamer
