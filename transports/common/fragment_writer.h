// Writes the fragments of incoming puts into regions. Internal.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <unordered_map>

#include "transports/device_memory.h"

namespace gossamer {

// Each copy to a device blocks, so fragments are first collected in a pinned buffer.
class FragmentWriter {
 public:
  // Copies `bytes` to `to`, at the latest with the `last` fragment of the put. The fragments of a sender must
  // arrive in order. `device` is null for host memory. On failure, returns false and sets `error`.
  bool write(std::uint64_t sender, DeviceMemory* device, std::span<const std::byte> bytes, std::byte* to,
             bool last, std::string* error) {
    if (device == nullptr) return copy_bytes(nullptr, bytes.data(), to, bytes.size(), error);
    Batch& batch = batches_[sender];
    // A gap means that the previous put was cancelled.
    if (batch.end != to) batch.size = 0;
    const auto flush = [&] {
      const std::size_t size = std::exchange(batch.size, 0);
      return size == 0 || copy_bytes(device, batch.buffer.get(), batch.end - size, size, error);
    };
    bool written = batch.size + bytes.size() <= kBatchSize || flush();
    if (bytes.size() > kBatchSize) {
      written = written && copy_bytes(device, bytes.data(), to, bytes.size(), error);
    } else if (written) {
      if (!batch.buffer) batch.buffer = device->staging_buffer(kBatchSize);
      std::memcpy(batch.buffer.get() + batch.size, bytes.data(), bytes.size());
      batch.size += bytes.size();
      batch.end = to + bytes.size();
      if (last) written = flush();
    }
    if (last || !written) forget(sender);
    return written;
  }

  // Discards a sender's incomplete put.
  void forget(std::uint64_t sender) { batches_.erase(sender); }

 private:
  static constexpr std::size_t kBatchSize = std::size_t{4} << 20;

  struct Batch {
    std::shared_ptr<std::byte[]> buffer;
    std::size_t size = 0;
    std::byte* end = nullptr;  // device address after the last fragment
  };
  std::unordered_map<std::uint64_t, Batch> batches_;  // by sender
};

}  // namespace gossamer
