// Temporary vectors, shared by all chunks of a model so that only the chunks in flight occupy memory.
//
// All users of a pool must work on the same stream. Not thread-safe.
#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <span>
#include <utility>

#include "kernels/buffer.h"

namespace gossamer {

class ScratchPool {
 public:
  // Elements per temporary, for passes that process a large vector in blocks.
  static constexpr std::size_t kBlockSize = std::size_t{1} << 20;

  // Returns a buffer of at least `size` elements with unspecified contents.
  Buffer<float> take(Stream* stream, std::size_t size) {
    if (const auto fit = free_.lower_bound(size); fit != free_.end())
      return std::move(free_.extract(fit).mapped());
    // Replace a buffer that is too small, so that the pool never holds more than were in use at once.
    if (!free_.empty() && (stream == nullptr || stream->finish())) free_.erase(free_.begin());
    return Buffer<float>(stream, size);
  }

  void put(Buffer<float> buffer) {
    if (const std::size_t size = buffer.size(); size > 0) free_.emplace(size, std::move(buffer));
  }

  // One vector with a stable address, for values that are recomputed on demand instead of being stored. Users
  // raise `size` during construction, and refill the vector whenever they are not its `owner`.
  struct Staging {
    std::size_t size = 0;
    Buffer<float> buffer;
    const void* owner = nullptr;
  };
  Staging& staging() { return staging_; }

 private:
  std::multimap<std::size_t, Buffer<float>> free_;  // by size
  Staging staging_;
};

// A vector that is taken from a pool on first use, and returned by release() or the destructor.
class Scratch {
 public:
  Scratch(std::shared_ptr<ScratchPool> pool, Stream* stream, std::size_t size)
      : pool_(std::move(pool)), stream_(stream), size_(size) {}
  Scratch(Scratch&&) = default;
  ~Scratch() { release(); }

  bool acquired() const { return buffer_.size() > 0; }

  // The contents are unspecified unless acquired() was already true.
  std::span<float> span() {
    if (!acquired()) buffer_ = pool_->take(stream_, size_);
    return buffer_.span().first(size_);
  }

  // Hands the memory to the caller, who returns it to the pool.
  Buffer<float> detach() { return std::move(buffer_); }

  void release() {
    if (acquired()) pool_->put(std::move(buffer_));
  }

 private:
  std::shared_ptr<ScratchPool> pool_;
  Stream* stream_;
  std::size_t size_;
  Buffer<float> buffer_;
};

}  // namespace gossamer
