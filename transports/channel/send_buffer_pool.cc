#include "transports/channel/send_buffer_pool.h"

#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer::channel {

Result<> SendBufferPool::reserve(std::size_t count) {
  while (buffers_.size() < std::min(count, environment_.setup.send_buffers_max)) {
    GOSSAMER_TRY_ASSIGN(auto region, environment_.allocate(environment_.ordinary_slot_size()));
    add_free_buffer(std::move(region));
  }
  return {};
}

void SendBufferPool::add_free_buffer(std::unique_ptr<Region> region) {
  free_.push_back(static_cast<std::uint32_t>(buffers_.size()));
  buffers_.push_back({.region = std::move(region)});
}

bool SendBufferPool::is_enlarged(const Buffer& buffer) const {
  return buffer.region && buffer.region->memory().size > environment_.ordinary_slot_size();
}

Result<SendBuffer> SendBufferPool::lease(std::size_t size) {
  size = std::max(size, environment_.setup.payload_size_max);
  // If ordinary payloads occupied the enlarged buffers, more and more of the pool would be enlarged.
  const bool is_large = slot_size(size) > environment_.ordinary_slot_size();
  const auto suitable = std::find_if(free_.rbegin(), free_.rend(), [&](std::uint32_t index) {
    return is_enlarged(buffers_[index]) == is_large;
  });
  if (suitable != free_.rend()) {
    std::swap(*suitable, free_.back());
  } else if (buffers_.size() < environment_.setup.send_buffers_max) {
    add_free_buffer(nullptr);
  }
  if (free_.empty()) return fail(Errc::would_block, "");

  const std::uint32_t index = free_.back();
  Buffer& buffer = buffers_[index];
  if (!buffer.region || buffer.region->memory().size < size) {
    GOSSAMER_TRY_ASSIGN(buffer.region, environment_.allocate(slot_size(size)));
  }
  free_.pop_back();
  buffer.pins = 1;
  return SendBuffer{index, environment_.bytes_of(*buffer.region).first(size)};
}

void SendBufferPool::unpin(std::uint32_t index) {
  Buffer& buffer = buffers_[index];
  GOSSAMER_CHECK(buffer.pins > 0, "send buffer returned twice");
  --buffer.pins;
  if (buffer.pins > 0) return;
  if (buffer.tainted) {
    // Safe even if a receiver is still reading, because its mapping keeps the memory alive.
    buffer.region.reset();
    buffer.tainted = false;
  }
  free_.push_back(index);
}

// Zero-copy may pin at most half of the buffers, so that slow readers cannot block sends to other peers. The
// other half is reserved for copies, which complete quickly.
bool SendBufferPool::allows_zero_copy(std::uint32_t index) const {
  const Buffer& buffer = buffers_[index];
  if (is_enlarged(buffer)) return false;
  return buffer.zero_copy_readers > 0 || zero_copy_buffers_ < environment_.setup.send_buffers_max / 2;
}

void SendBufferPool::pin_zero_copy(std::uint32_t index) {
  Buffer& buffer = buffers_[index];
  if (buffer.zero_copy_readers == 0) ++zero_copy_buffers_;
  ++buffer.zero_copy_readers;
  pin(index);
}

void SendBufferPool::unpin_zero_copy(std::uint32_t index) {
  Buffer& buffer = buffers_[index];
  --buffer.zero_copy_readers;
  if (buffer.zero_copy_readers == 0) --zero_copy_buffers_;
  unpin(index);
}

void SendBufferPool::abandon_zero_copy(std::uint32_t index) {
  buffers_[index].tainted = true;
  unpin_zero_copy(index);
}

}  // namespace gossamer::channel
