// Snapshots and the pending correction of one chunk, for exchanges that overlap with training.
//
// A round's correction reuses the memory of its snapshot, so each open round costs one copy of the chunk.
// Copies of bf16 tensors are stored as bf16. That is exact for a snapshot, and keeps 8 significant bits of a
// correction, however small it is.
//
// SnapshotStore has one instance per chunk, and decides when copies are taken and applied. Not thread-safe.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/state_archive.h"
#include "base/vector_view.h"
#include "gossip/scratch.h"
#include "kernels/buffer.h"

namespace gossamer {

// vector = a * vector + add
void affine_apply(Stream& stream, double a, std::span<const float> add, std::span<float> vector);

class ChunkStore {
 public:
  // The stream must outlive the store.
  ChunkStore(Stream& stream, const Layout& layout, std::shared_ptr<ScratchPool> scratch);
  ChunkStore(ChunkStore&&) = default;

  // Uses the memory of `other` instead of separate memory. Call before reserve().
  void share_memory(ChunkStore& other);
  // Allocates memory for this many concurrent snapshots and corrections.
  void reserve(std::size_t copies);

  // Appends the reserved memory that is not in use.
  void add_idle_memory(std::vector<std::span<float>>& blocks) const;

  // Whether buffers hold bf16 elements and need view(). Otherwise they start with the fp32 values.
  bool packed() const { return !segments_.empty(); }
  // Returns a copy of `values`. Pass it to recycle() when it is no longer needed.
  Buffer<float> snapshot(VectorView values);
  void recycle(Buffer<float> buffer);
  // For a caller that fills a snapshot itself. The view is valid until the next call of any method.
  Buffer<float> allocate();
  VectorView view(Buffer<float>& buffer);

  // Composes x -> a * x + add with the pending correction.
  void accumulate(double a, std::span<float> add);
  // Likewise for a buffer of allocate(), without a copy. REQUIRES: !pending().
  void set_correction(double a, Buffer<float> add);
  bool pending() const { return correction_.size() > 0; }
  // Applies and clears the pending correction, if any. See write_view() for `rounding`.
  void apply(VectorView values, std::optional<std::uint64_t> rounding);
  // For a caller that applies the pending correction itself, and then takes its memory.
  double factor() const { return a_; }
  VectorView correction() { return view(correction_); }
  Buffer<float> take_correction() { return std::move(correction_); }

  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

 private:
  struct Pool {
    std::size_t buffer_size = 0;
    std::vector<Buffer<float>> free = {};
  };

  Stream& stream_;
  std::shared_ptr<ScratchPool> scratch_;
  std::size_t size_;
  std::size_t stored_size_ = 0;          // of a copy, in floats
  std::vector<VectorSegment> segments_;  // of the last view(); empty unless packed
  double a_ = 1;
  Buffer<float> correction_;
  std::shared_ptr<Pool> pool_ = std::make_shared<Pool>();
};

}  // namespace gossamer
