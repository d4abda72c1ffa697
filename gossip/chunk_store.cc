#include "gossip/chunk_store.h"

#include <cstdint>
#include <utility>

#include "gossip/engine_state.pb.h"
#include "gossip/vector_io.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

std::size_t floats_needed(const VectorSegment& segment) {
  return segment.type == FloatType::bf16 ? (segment.count + 1) / 2 : segment.count;
}

// Returns the vector itself if it is an fp32 array, and otherwise a copy in `staging`.
std::span<float> as_floats(Stream& stream, VectorView vector, Scratch& staging) {
  if (vector.is_flat()) return vector.flat();
  read_view(stream, vector, staging.span());
  return staging.span();
}

}  // namespace

void affine_apply(Stream& stream, double a, std::span<const float> add, std::span<float> vector) {
  if (a == 0) return copy(stream, add, vector);
  if (a == 1) return axpy(stream, 1, add, vector);
  const WeightedVector terms[] = {{static_cast<float>(a), vector}, {1, add}};
  weighted_sum(stream, terms, vector);
}

ChunkStore::ChunkStore(Stream& stream, const Layout& layout, std::shared_ptr<ScratchPool> scratch)
    : stream_(stream), scratch_(std::move(scratch)), size_(layout.size()) {
  for (const Tensor& tensor : layout.tensors()) {
    const FloatType type = tensor.bf16 ? FloatType::bf16 : FloatType::fp32;
    segments_.push_back({nullptr, tensor.offset, tensor.count, type});
    stored_size_ += floats_needed(segments_.back());
  }
  if (std::ranges::none_of(layout.tensors(), &Tensor::bf16)) segments_ = {};
  pool_->buffer_size = stored_size_;
}

VectorView ChunkStore::view(Buffer<float>& buffer) {
  if (!packed()) return buffer.span().first(size_);
  float* next = buffer.span().data();
  for (VectorSegment& segment : segments_) {
    segment.data = next;
    next += floats_needed(segment);
  }
  return VectorView(segments_);
}

void ChunkStore::share_memory(ChunkStore& other) {
  pool_ = other.pool_;
  pool_->buffer_size = std::max(pool_->buffer_size, stored_size_);
}

void ChunkStore::reserve(std::size_t copies) {
  while (pool_->free.size() < copies) pool_->free.emplace_back(&stream_, pool_->buffer_size);
}

void ChunkStore::add_idle_memory(std::vector<std::span<float>>& blocks) const {
  for (Buffer<float>& buffer : pool_->free) blocks.push_back(buffer.span());
}

Buffer<float> ChunkStore::allocate() {
  if (pool_->free.empty()) return Buffer<float>(&stream_, pool_->buffer_size);
  Buffer<float> buffer = std::move(pool_->free.back());
  pool_->free.pop_back();
  return buffer;
}

Buffer<float> ChunkStore::snapshot(VectorView values) {
  Buffer<float> buffer = allocate();
  if (packed())
    copy_view(stream_, values, view(buffer));
  else
    read_view(stream_, values, view(buffer).flat());
  return buffer;
}

void ChunkStore::recycle(Buffer<float> buffer) {
  if (buffer.size() > 0) pool_->free.push_back(std::move(buffer));
}

void ChunkStore::accumulate(double a, std::span<float> add) {
  if (pending()) {
    a_ *= a;
    Scratch staging(scratch_, &stream_, size_);
    const std::span<float> sum = as_floats(stream_, view(correction_), staging);
    affine_apply(stream_, a, add, sum);
    if (packed()) write_view(stream_, sum, view(correction_));
  } else {
    set_correction(a, snapshot(add));
  }
}

void ChunkStore::set_correction(double a, Buffer<float> add) {
  GOSSAMER_CHECK(!pending(), "the last correction has not been applied");
  a_ = a;
  correction_ = std::move(add);
}

void ChunkStore::apply(VectorView values, std::optional<std::uint64_t> rounding) {
  if (!pending()) return;
  if (values.is_flat() && !packed())
    affine_apply(stream_, a_, view(correction_).flat(), values.flat());
  else
    update_view(stream_, static_cast<float>(a_), view(correction_), values, rounding);
  recycle(std::move(correction_));
}

void ChunkStore::save(const StateWriter& to) const {
  stored::Correction state;
  state.set_is_pending(pending());
  if (pending()) state.set_factor(a_);
  to.message("correction", state);
  if (pending()) write_tensor(&stream_, to, "addend", correction_.span().first(stored_size_));
}

Result<> ChunkStore::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::Correction>("correction"));
  recycle(std::move(correction_));
  if (!state.is_pending()) return {};
  a_ = state.factor();
  correction_ = allocate();
  return read_tensor(&stream_, from, "addend", correction_.span().first(stored_size_));
}

}  // namespace gossamer
