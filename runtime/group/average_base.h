// The weights from which an average on a slow link sends differences, such as the result of the last one.
//
// Each peer keeps its own copy, and nothing guarantees that the copies are equal: a peer may have missed an
// average, or have loaded other weights. The peers therefore compare their digests before they use it.
//
// The values are fp32, and live in a SpillBuffer, so they take no device memory. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/memory.h"
#include "base/vector_view.h"
#include "runtime/group/spill_buffer.h"

namespace gossamer {

class AverageBase {
 public:
  // Identifies the values. Empty unless there are exactly `size` of them, and all are finite.
  std::optional<std::uint64_t> digest(std::size_t size) const;
  // REQUIRES: the range has been written since the size last changed.
  std::span<const float> values(std::size_t offset, std::size_t count) const;

  // Begins to replace the base with `size` values. The old ones stay readable until they are overwritten.
  void begin_writing(std::size_t size);
  // Writes the next values, which are in the memory of `stream`. Waits for a device.
  void append(Stream& stream, VectorView weights);
  // Frees the values.
  void clear() { *this = {}; }

 private:
  std::span<float> all() const;

  SpillBuffer buffer_;
  std::size_t written_ = 0;  // elements
  std::uint64_t hash_ = 0;   // of those elements
  bool is_finite_ = true;
};

}  // namespace gossamer
