// The memory behind a Region. Internal.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "transports/common/shared_memory.h"
#include "transports/device_memory.h"

namespace gossamer {

// Registered memory. The backends add what their library needs.
//
// Device memory that the network cannot access gets a shadow: a region of the same size in pinned host
// memory. The sender copies a put into the shadow of its source and writes it to the shadow of the target,
// from which the receiver copies it to the device.
struct RegionMemory {
  RegionMemory() = default;
  RegionMemory(const RegionMemory&) = delete;
  RegionMemory& operator=(const RegionMemory&) = delete;
  ~RegionMemory() {
    if (!device || memory.data == nullptr) return;
    uploads->wait();
    device->release(memory.data);
  }

  // Starts copying `size` received bytes to `offset` in device memory; see stager.h. On failure, returns
  // false and sets `error`. Thread-safe.
  bool upload(const std::shared_ptr<std::byte[]>& from, std::size_t offset, std::size_t size,
              std::string* error) const {
    const Result<> started = uploads->start(from.get(), memory.data + offset, size, from);
    if (!started) *error = started.error().message;
    return started.has_value();
  }

  // The part of a shadow from `offset` on.
  std::shared_ptr<std::byte[]> pinned_from(std::size_t offset) const {
    return {pinned, pinned.get() + offset};
  }

  std::uint64_t id = 0;
  MemoryView memory;
  std::shared_ptr<DeviceMemory> device;  // null for host memory
  std::shared_ptr<CopyQueue> uploads;    // set with `device`, and shared by all regions of a fabric
  SharedMemory shared;                   // backs `memory` on the host; see also wire::RegionKey::memory
  std::shared_ptr<std::byte[]> pinned;   // backs `memory` in a shadow
  std::size_t pending_puts = 0;          // puts from this region that poll() has not reported as complete
};

}  // namespace gossamer
