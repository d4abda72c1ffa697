// The registered buffers from which payloads are sent. Internal.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "transports/channel/environment.h"

namespace gossamer::channel {

// Buffers are identified by their index, and are reference-counted. The caller of lease(), every payload that
// may need another put, every put in flight and every zero-copy receiver holds one pin. A buffer is free
// once it has no pins.
class SendBufferPool {
 public:
  explicit SendBufferPool(const Environment& environment) : environment_(environment) {}

  // See the methods of Channels with these names.
  Result<> reserve(std::size_t count);
  Result<SendBuffer> lease(std::size_t size);

  const Region& region(std::uint32_t index) const { return *buffers_[index].region; }
  void pin(std::uint32_t index) { ++buffers_[index].pins; }
  void unpin(std::uint32_t index);

  // Whether another receiver may read this buffer in place.
  bool allows_zero_copy(std::uint32_t index) const;
  void pin_zero_copy(std::uint32_t index);
  void unpin_zero_copy(std::uint32_t index);
  // Like unpin_zero_copy(), for a receiver that has disconnected without releasing the payload. Its process
  // may still be reading, so the buffer gets new memory before it is used again.
  void abandon_zero_copy(std::uint32_t index);

  // Gives up a buffer's memory without freeing it, because the fabric may still read it.
  void leak(std::uint32_t index) { (void)buffers_[index].region.release(); }

 private:
  struct Buffer {
    std::unique_ptr<Region> region;  // if null, lease() allocates it
    std::uint32_t pins = 0;
    std::uint32_t zero_copy_readers = 0;  // receivers that read it in place
    bool tainted = false;                 // see abandon_zero_copy()
  };

  void add_free_buffer(std::unique_ptr<Region> region);
  // Whether the buffer has grown for a payload above ChannelsSetup::payload_size_max.
  bool is_enlarged(const Buffer& buffer) const;

  const Environment& environment_;
  std::vector<Buffer> buffers_;
  std::vector<std::uint32_t> free_;
  std::size_t zero_copy_buffers_ = 0;  // buffers that have zero-copy readers
};

}  // namespace gossamer::channel
