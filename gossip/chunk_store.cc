#include "gossip/chunk_store.h"

#include <cstdint>
#include <utility>

#include "gossip/vector_io.h"
#include "kernels/vector.h"

namespace gossamer {

void affine_apply(Stream& stream, double a, std::span<const float> add, std::span<float> vector) {
  if (a == 0) return copy(stream, add, vector);
  if (a == 1) return axpy(stream, 1, add, vector);
  const WeightedVector terms[] = {{static_cast<float>(a), vector}, {1, add}};
  weighted_sum(stream, terms, vector);
}

void ChunkStore::share_memory(ChunkStore& other) {
  pool_ = other.pool_;
  pool_->buffer_size = std::max(pool_->buffer_size, size_);
}

void ChunkStore::reserve(std::size_t copies) {
  while (pool_->free.size() < copies) pool_->free.emplace_back(&stream_, pool_->buffer_size);
}

Buffer<float> ChunkStore::allocate() {
  if (pool_->free.empty()) return Buffer<float>(&stream_, pool_->buffer_size);
  Buffer<float> buffer = std::move(pool_->free.back());
  pool_->free.pop_back();
  return buffer;
}

Buffer<float> ChunkStore::snapshot(std::span<const float> values) {
  Buffer<float> buffer = allocate();
  copy(stream_, values, buffer.span().first(size_));
  return buffer;
}

void ChunkStore::recycle(Buffer<float> buffer) {
  if (buffer.size() > 0) pool_->free.push_back(std::move(buffer));
}

void ChunkStore::accumulate(double a, std::span<const float> add) {
  if (pending()) {
    a_ *= a;
    affine_apply(stream_, a, add, correction_.span().first(size_));
  } else {
    a_ = a;
    correction_ = snapshot(add);
  }
}

void ChunkStore::apply(std::span<float> values) {
  if (!pending()) return;
  affine_apply(stream_, a_, correction_.span().first(size_), values);
  recycle(std::move(correction_));
}

void ChunkStore::save(Writer& to) const {
  to.put<std::uint8_t>(pending());
  if (!pending()) return;
  to.put(a_);
  write_array(&stream_, correction_.span().first(size_), to);
}

void ChunkStore::load(Reader& from) {
  recycle(std::move(correction_));
  if (from.get<std::uint8_t>() == 0) return;
  a_ = from.get<double>();
  correction_ = allocate();
  read_array(&stream_, from, correction_.span().first(size_));
}

}  // namespace gossamer
