// Writes the fragments of incoming puts into regions. Internal.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <unordered_map>
#include <utility>

#include "transports/common/region_memory.h"

namespace gossamer {

// Fragments for device memory are collected in a pinned buffer, which outlives them and needs fewer uploads.
class FragmentWriter {
 public:
  // Copies `bytes` to `offset` in a region, or starts their upload at the latest with the `last` fragment of
  // the put. The fragments of a sender must arrive in order. On failure, returns false and sets `error`.
  // REQUIRES: `bytes` is not empty.
  bool write(std::uint64_t sender, const RegionMemory& region, std::size_t offset,
             std::span<const std::byte> bytes, bool last, std::string* error) {
    if (!region.device) {
      std::memcpy(region.memory.data + offset, bytes.data(), bytes.size());
      return true;
    }
    Batch& batch = batches_[sender];
    // A gap means that the previous put was cancelled.
    if (batch.region != region.id || batch.offset + batch.size != offset) batch = {};
    const auto flush = [&] {
      const Batch full = std::exchange(batch, {});
      return full.size == 0 || region.upload(full.buffer, full.offset, full.size, error);
    };
    bool written = batch.size + bytes.size() <= batch.capacity || flush();
    if (written) {
      if (!batch.buffer) {
        const std::size_t capacity = last ? bytes.size() : std::max(bytes.size(), kBatchSize);
        batch = {region.device->staging_buffer(capacity), capacity, region.id, offset};
      }
      std::memcpy(batch.buffer.get() + batch.size, bytes.data(), bytes.size());
      batch.size += bytes.size();
      if (last) written = flush();
    }
    if (last || !written) forget(sender);
    return written;
  }

  // Discards a sender's incomplete put.
  void forget(std::uint64_t sender) { batches_.erase(sender); }

 private:
  static constexpr std::size_t kBatchSize = std::size_t{1} << 20;

  struct Batch {
    std::shared_ptr<std::byte[]> buffer;
    std::size_t capacity = 0;
    std::uint64_t region = 0;
    std::size_t offset = 0;
    std::size_t size = 0;
  };
  std::unordered_map<std::uint64_t, Batch> batches_;  // by sender
};

}  // namespace gossamer
