// The memory of one CUDA stream. Internal; not thread-safe.
//
// Allocating and freeing synchronize the GPU, so released blocks are cached. Stream order makes it safe to
// reuse a block immediately.
#pragma once

#include <map>
#include <memory>

#include "kernels/cuda/cuda.h"

namespace gossamer::cuda {

class MemoryPool {
 public:
  // `allocator` may be null. The context and the stream must outlive the pool, and the context must be
  // current during all calls, including the destructor.
  MemoryPool(const PrimaryContext& context, StreamHandle stream, std::shared_ptr<DeviceAllocator> allocator)
      : context_(context), stream_(stream), allocator_(std::move(allocator)) {}
  ~MemoryPool() { synchronize(); }

  // See DeviceStream.
  Result<std::byte*> allocate(std::size_t size);
  Result<std::byte*> allocate_pinned(std::size_t size);
  void release(std::byte* memory);

 private:
  struct Block {
    std::shared_ptr<std::byte> memory;
    std::size_t size = 0;
    bool pinned = false;
  };

  Result<Block> new_block(std::size_t size);
  std::byte* use(Block block);
  void clear_cache();
  // A device error is sticky, so the stream's next finish() reports it.
  void synchronize() const { (void)context_.synchronize(stream_); }

  const PrimaryContext& context_;
  const StreamHandle stream_;
  const std::shared_ptr<DeviceAllocator> allocator_;
  std::map<std::byte*, Block> used_;
  std::multimap<std::size_t, Block> cache_;  // by size
  std::size_t cached_bytes_ = 0;
};

}  // namespace gossamer::cuda
