// Copies and serializes vectors in host or device memory, using constant extra memory.
#pragma once

#include <algorithm>
#include <span>

#include "base/serial.h"
#include "kernels/buffer.h"

namespace gossamer {

inline constexpr std::size_t kVectorIoBlockBytes = std::size_t{4} << 20;

// Copies `from` to the start of `to`, both in the stream's memory. Does not wait for a device.
inline void enqueue_copy(Stream& stream, std::span<const std::byte> from, std::span<std::byte> to) {
  if (stream.kind() == MemoryKind::host)
    std::copy(from.begin(), from.end(), to.begin());
  else
    static_cast<DeviceStream&>(stream).copy(from.data(), to.data(), from.size());
}

// Like enqueue_copy(), but waits for completion.
inline Result<> copy_bytes(Stream& stream, std::span<const std::byte> from, std::span<std::byte> to) {
  enqueue_copy(stream, from, to);
  return stream.finish();
}

// Like Writer::array(). A null stream selects host memory.
template <class T>
void write_array(Stream* stream, std::span<const T> values, Writer& to) {
  to.put<std::uint64_t>(values.size());
  for (auto rest = std::as_bytes(values); !rest.empty();) {
    const auto block = rest.first(std::min(kVectorIoBlockBytes, rest.size()));
    to.bytes(OnHost<std::byte>(stream, block).span());
    rest = rest.subspan(block.size());
  }
}

// Like Reader::array(). A null stream selects host memory.
template <class T>
void read_array(Stream* stream, Reader& from, std::span<T> values) {
  if (from.get<std::uint64_t>() != values.size()) return from.fail();
  for (auto rest = std::as_writable_bytes(values); !rest.empty() && from.ok();) {
    const auto block = from.bytes(std::min(kVectorIoBlockBytes, rest.size()));
    from_host(stream, block, rest.first(block.size()));
    rest = rest.subspan(block.size());
  }
}

}  // namespace gossamer
