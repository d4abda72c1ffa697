// Snapshots and the pending correction of one chunk, for exchanges that overlap with training.
//
// A round's correction reuses the memory of its snapshot, so each open round costs one copy of the chunk.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "base/serial.h"
#include "kernels/buffer.h"

namespace gossamer {

// vector = a * vector + add
void affine_apply(Stream& stream, double a, std::span<const float> add, std::span<float> vector);

class ChunkStore {
 public:
  // `size` is in elements. The stream must outlive the store.
  ChunkStore(Stream& stream, std::size_t size) : stream_(stream), size_(size) {}
  ChunkStore(ChunkStore&&) = default;

  // Uses the memory of `other` instead of separate memory. Call before reserve().
  void share_memory(ChunkStore& other);
  // Allocates memory for this many concurrent snapshots and corrections.
  void reserve(std::size_t copies);

  // Returns a buffer that starts with a copy of `values`. Pass it to recycle() when it is no longer needed.
  Buffer<float> snapshot(std::span<const float> values);
  void recycle(Buffer<float> buffer);

  // Composes x -> a * x + add with the pending correction.
  void accumulate(double a, std::span<const float> add);
  bool pending() const { return correction_.size() > 0; }
  // Applies and clears the pending correction, if any.
  void apply(std::span<float> values);

  void save(Writer& to) const;
  void load(Reader& from);

 private:
  struct Pool {
    std::size_t buffer_size = 0;
    std::vector<Buffer<float>> free = {};
  };

  Buffer<float> allocate();

  Stream& stream_;
  std::size_t size_;
  double a_ = 1;
  Buffer<float> correction_;
  std::shared_ptr<Pool> pool_ = std::make_shared<Pool>(Pool{size_});
};

}  // namespace gossamer
