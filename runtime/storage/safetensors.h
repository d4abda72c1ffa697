// Reads and writes the safetensors format (github.com/huggingface/safetensors).
//
// A file consists of:
//   - the header length, as a little-endian u64
//   - a JSON header, padded with spaces to a multiple of 8 bytes:
//       {"__metadata__": {string: string...},
//        NAME: {"dtype": "F32", "shape": [..], "data_offsets": [begin, end]}...}
//   - the tensor data, row-major and without gaps; offsets are relative to the end of the header
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/layout.h"
#include "base/result.h"

namespace gossamer {

using Metadata = std::map<std::string, std::string>;

struct TensorHeader {
  std::string name;
  std::string dtype;
  std::vector<std::size_t> shape;
};

// Returns the size in bytes, or no value for an unknown dtype or on overflow.
std::optional<std::size_t> tensor_size(std::string_view dtype, std::span<const std::size_t> shape);

// Returns the length field and the header, padded to at least `min_size` bytes, for tensors stored in the
// given order. Fails on duplicate or non-UTF-8 names.
Result<std::string> safetensors_header(std::span<const TensorHeader> tensors, const Metadata& metadata,
                                       std::size_t min_size = 0);

// The contents of a file, which are produced one tensor at a time.
struct TensorSource {
  std::vector<TensorHeader> tensors;
  // Returns the bytes of tensors[index] in host memory. They must stay valid until the next call.
  std::function<Result<std::span<const std::byte>>(std::size_t index)> read;
  Metadata metadata = {};
};

// The flat vector `values` as F32 tensors with the names and shapes of `layout`. The arguments must outlive
// the result. REQUIRES: values.size() == layout.size().
TensorSource tensors_of(std::span<const float> values, const Layout& layout);

// Writes a file atomically: readers see the old file or the complete new one.
Result<> write_safetensors(const std::string& path, const TensorSource& source);

// A parsed file. The tensors are views of the input buffer.
struct Safetensors {
  struct Tensor {
    std::string name;
    std::string type;  // dtype name, e.g. "F32"
    std::vector<std::size_t> shape;
    std::string_view bytes;
  };
  Metadata metadata;
  std::vector<Tensor> tensors;  // in file order

  const Tensor* find(std::string_view name) const;
};

// Errors: corrupt if the file is malformed or truncated.
Result<Safetensors> parse_safetensors(std::string_view file);

// Copies the F32 tensors of `layout` to `values`. Errors: invalid_argument if a tensor is missing or has a
// different shape.
// REQUIRES: values.size() == layout.size().
Result<> copy_tensors(const Safetensors& from, const Layout& layout, std::span<float> values);

}  // namespace gossamer
