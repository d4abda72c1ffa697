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

void ChunkStore::reserve(std::size_t copies) {
  while (free_.size() < copies) free_.emplace_back(&stream_, size_);
}

Buffer<float> ChunkStore::allocate() {
  if (free_.empty()) return Buffer<float>(&stream_, size_);
  Buffer<float> buffer = std::move(free_.back());
  free_.pop_back();
  return buffer;
}

Buffer<float> ChunkStore::snapshot(std::span<const float> values) {
  Buffer<float> buffer = allocate();
  copy(stream_, values, buffer.span());
  return buffer;
}

void ChunkStore::recycle(Buffer<float> buffer) {
  if (buffer.size() > 0) free_.push_back(std::move(buffer));
}

void ChunkStore::accumulate(double a, std::span<const float> add) {
  if (pending()) {
    a_ *= a;
    affine_apply(stream_, a, add, correction_.span());
  } else {
    a_ = a;
    correction_ = snapshot(add);
  }
}

void ChunkStore::apply(std::span<float> values) {
  if (!pending()) return;
  affine_apply(stream_, a_, correction_.span(), values);
  recycle(std::move(correction_));
}

void ChunkStore::save(Writer& to) const {
  to.put<std::uint8_t>(pending());
  if (!pending()) return;
  to.put(a_);
  write_array(&stream_, correction_.span(), to);
}

void ChunkStore::load(Reader& from) {
  recycle(std::move(correction_));
  if (from.get<std::uint8_t>() == 0) return;
  a_ = from.get<double>();
  correction_ = allocate();
  read_array(&stream_, from, correction_.span());
}

}  // namespace gossamer
