// Models as .safetensors files (github.com/huggingface/safetensors), which the Python packages of that name
// read: safetensors.numpy.load_file, safetensors.torch.load_file.
//
// A file consists of
//   - the length of the header: u64, little-endian
//   - the header, padded with spaces to a multiple of 8 bytes: a JSON object
//       {"__metadata__": {string: string...},
//        NAME: {"dtype": "F32", "shape": [..], "data_offsets": [begin, end]}...}
//   - the bytes of the tensors, row-major and without gaps; offsets count from the end of the header
#pragma once

#include <initializer_list>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/layout.h"
#include "base/result.h"

namespace gossamer {

using Metadata = std::map<std::string, std::string>;

// The beginning of a file, up to the first tensor.  The tensors of `layout` follow as F32, then `others` as
// U8 tensors, each with its name and its number of bytes.  Names that occur twice or are not UTF-8 are
// errors.
Result<std::string> safetensors_header(
    const Layout& layout, const Metadata& metadata,
    std::initializer_list<std::pair<std::string_view, std::size_t>> others = {});

// Writes the flat vector `values` as F32 tensors with the names and shapes of `layout`.  Atomic: readers see
// the old file or the new one.
// REQUIRES: values.size() == layout.size().
Result<> write_safetensors(const std::string& path, std::span<const float> values, const Layout& layout,
                           const Metadata& metadata = {});

// The content of a file in memory, of which it is a view.
struct Safetensors {
  struct Tensor {
    std::string name;
    std::string type;  // "F32"
    std::vector<std::size_t> shape;
    std::string_view bytes;
  };
  Metadata metadata;
  std::vector<Tensor> tensors;  // in the order of their bytes

  const Tensor* find(std::string_view name) const;
};

// Errors: corrupt, if these bytes are no such file, or not the whole of it.
Result<Safetensors> parse_safetensors(std::string_view file);

// Copies the F32 tensors of `layout` to `values`.  Errors: invalid_argument, if one is missing or has another
// shape.
// REQUIRES: values.size() == layout.size().
Result<> copy_tensors(const Safetensors& from, const Layout& layout, std::span<float> values);

}  // namespace gossamer
