// Copies and serializes vectors in host or device memory, using constant extra memory.
#pragma once

#include <algorithm>
#include <span>
#include <string_view>

#include "base/state_archive.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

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

// Exchanges the values of two vectors of the same size.
class VectorSwap {
 public:
  VectorSwap() = default;
  // `stream` must outlive this object. Throws std::bad_alloc.
  VectorSwap(Stream& stream, std::size_t size)
      : stream_(&stream), block_(&stream, std::min(size, kVectorIoBlockBytes / sizeof(float))) {}

  void operator()(std::span<float> first, VectorView second) {
    for (std::size_t at = 0; at < first.size(); at += block_.size()) {
      const std::size_t count = std::min(block_.size(), first.size() - at);
      const std::span<float> block = block_.span().first(count);
      copy(*stream_, first.subspan(at, count), block);
      read_view(*stream_, second.subspan(at, count), first.subspan(at, count));
      write_view(*stream_, block, second.subspan(at, count));
    }
  }

 private:
  Stream* stream_ = nullptr;
  Buffer<float> block_;
};

// Appends the bytes of `values` to the record that `to` is writing. A null stream selects host memory.
template <class T>
void append_tensor(Stream* stream, Writer& to, std::span<const T> values) {
  for (auto rest = std::as_bytes(values); !rest.empty();) {
    const auto block = rest.first(std::min(kVectorIoBlockBytes, rest.size()));
    to.bytes(OnHost<std::byte>(stream, block).span());
    rest = rest.subspan(block.size());
  }
}

// Saves `values` as the record `name`.
template <class T>
void write_tensor(Stream* stream, const StateWriter& to, std::string_view name, std::span<const T> values) {
  append_tensor(stream, to.begin_record(name, values.size_bytes()), values);
}

// Fills `values` from the record `name`. Errors: corrupt if that is missing or has another size.
template <class T>
Result<> read_tensor(Stream* stream, const StateReader& from, std::string_view name, std::span<T> values) {
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> saved, from.bytes(name, values.size_bytes()));
  for (std::size_t offset = 0; offset < saved.size(); offset += kVectorIoBlockBytes) {
    const auto block = saved.subspan(offset, std::min(kVectorIoBlockBytes, saved.size() - offset));
    from_host(stream, block, std::as_writable_bytes(values).subspan(offset, block.size()));
  }
  return {};
}

}  // namespace gossamer
