#include "kernels/cuda/memory_pool.h"

#include <algorithm>
#include <string>
#include <utility>

#include "base/check.h"

namespace gossamer::cuda {
namespace {

constexpr std::size_t kGranularity = 4096;
// Holds the temporaries of the chunks in flight, but not a copy of a large model.
constexpr std::size_t kCachedBytesMax = std::size_t{128} << 20;

std::size_t block_size(std::size_t size) {
  return std::max(kGranularity, (size + kGranularity - 1) / kGranularity * kGranularity);
}

}  // namespace

Result<std::byte*> MemoryPool::allocate(std::size_t size) {
  size = block_size(size);
  if (const auto fit = cache_.lower_bound(size); fit != cache_.end() && fit->first <= 2 * size) {
    cached_bytes_ -= fit->first;
    return use(std::move(cache_.extract(fit).mapped()));
  }
  auto block = new_block(size);
  if (!block && !cache_.empty()) {
    clear_cache();
    block = new_block(size);
  }
  if (!block) return Failure(block.error());
  return use(std::move(*block));
}

Result<MemoryPool::Block> MemoryPool::new_block(std::size_t size) {
  const Api& api = context_.api();
  Block block{.size = size};
  Status status = kSuccess;
  if (allocator_) {
    DeviceAllocator::Allocation allocation = allocator_->allocate(size);
    block.memory = std::move(allocation.memory);
    // Ordering this pool's stream would not be enough, because transports use the block on other streams.
    status = block.memory ? context_.synchronize(allocation.stream) : kOutOfMemory;
  } else {
    void* memory = nullptr;
    status = api.cuMemAlloc_v2(&memory, size);
    if (status == kSuccess) block.memory.reset(static_cast<std::byte*>(memory), api.cuMemFree_v2);
  }
  GOSSAMER_TRY(
      context_.check_allocation(status, size, status == kOutOfMemory ? Errc::unsupported : Errc::internal));
  return block;
}

Result<std::byte*> MemoryPool::allocate_pinned(std::size_t size) {
  void* memory = nullptr;
  GOSSAMER_TRY(context_.check(context_.api().cuMemAllocHost_v2(&memory, block_size(size)),
                              "allocating " + std::to_string(size) + " bytes of pinned host memory",
                              Errc::unsupported));
  return use({{static_cast<std::byte*>(memory), context_.api().cuMemFreeHost}, size, true});
}

std::byte* MemoryPool::use(Block block) {
  std::byte* const memory = block.memory.get();
  used_.emplace(memory, std::move(block));
  return memory;
}

void MemoryPool::release(std::byte* memory) {
  const auto entry = used_.extract(memory);
  GOSSAMER_CHECK(!entry.empty(), "the memory was not allocated by this stream");
  const std::size_t size = entry.mapped().size;
  if (entry.mapped().pinned || size > kCachedBytesMax) return synchronize();  // `entry` frees the block
  if (cached_bytes_ + size > kCachedBytesMax) clear_cache();
  cached_bytes_ += size;
  cache_.emplace(size, std::move(entry.mapped()));
}

void MemoryPool::clear_cache() {
  synchronize();
  cache_.clear();
  cached_bytes_ = 0;
}

}  // namespace gossamer::cuda
