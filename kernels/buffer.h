// Buffers in host or device memory, depending on the stream.
#pragma once

#include <algorithm>
#include <memory>
#include <new>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/check.h"
#include "base/memory.h"
#include "kernels/device/stream.h"

namespace gossamer {

class DeviceOutOfMemory : public std::bad_alloc {
 public:
  explicit DeviceOutOfMemory(std::string reason)
      : reason_(std::make_shared<const std::string>(std::move(reason))) {}
  const char* what() const noexcept override { return reason_->c_str(); }

 private:
  std::shared_ptr<const std::string> reason_;
};

// Invokes `call`, which must return a Result, and converts std::bad_alloc into an Errc::unsupported error.
template <class Call>
auto catch_out_of_memory(const Call& call) -> decltype(call()) {
  try {
    return call();
  } catch (const std::bad_alloc& error) {
    return fail(Errc::unsupported, error.what());
  }
}

// Where a Buffer of a device stream is stored. Kernels access pinned host memory over PCIe.
enum class Placement : std::uint8_t { device, pinned_host };

// A move-only buffer of `count` zero-initialized elements. The stream must outlive the buffer; a null stream
// selects host memory. Throws std::bad_alloc (DeviceOutOfMemory on a device) if allocation fails.
template <class T>
class Buffer {
 public:
  Buffer() = default;
  Buffer(Stream* stream, std::size_t count, Placement placement = Placement::device) {
    if (count == 0) return;
    if (stream == nullptr || stream->kind() == MemoryKind::host) {
      host_ = AlignedBuffer<T>(count);
      span_ = host_.span();
      return;
    }
    auto& device = static_cast<DeviceStream&>(*stream);
    const bool pinned = placement == Placement::pinned_host;
    const auto memory =
        pinned ? device.allocate_pinned(count * sizeof(T)) : device.allocate(count * sizeof(T));
    if (!memory) throw DeviceOutOfMemory(memory.error().message);
    device_ = &device;
    span_ = {reinterpret_cast<T*>(*memory), count};
    device.clear(*memory, count * sizeof(T));
  }
  Buffer(Buffer&& other) noexcept
      : host_(std::move(other.host_)),
        device_(std::exchange(other.device_, nullptr)),
        span_(std::exchange(other.span_, {})) {}
  Buffer& operator=(Buffer&& other) noexcept {
    std::swap(host_, other.host_);
    std::swap(device_, other.device_);
    std::swap(span_, other.span_);
    return *this;
  }
  ~Buffer() {
    if (device_ != nullptr) device_->release(reinterpret_cast<std::byte*>(span_.data()));
  }

  std::size_t size() const { return span_.size(); }
  std::span<T> span() { return span_; }
  std::span<const T> span() const { return span_; }

 private:
  AlignedBuffer<T> host_;
  DeviceStream* device_ = nullptr;
  std::span<T> span_;
};

// Copies host data into the stream's memory. `from` may be reused as soon as the call returns.
template <class T>
void from_host(Stream* stream, std::span<const T> from, std::span<T> to) {
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  if (stream == nullptr || stream->kind() == MemoryKind::host)
    std::copy(from.begin(), from.end(), to.begin());
  else
    static_cast<DeviceStream*>(stream)->upload(from.data(), to.data(), to.size_bytes());
}

// A host-readable view of a vector. Device data is copied to the host. After a device error the contents are
// undefined, and the stream's next finish() returns the error.
template <class T>
class OnHost {
 public:
  OnHost(Stream* stream, std::span<const T> vector) : span_(vector) {
    if (stream == nullptr || stream->kind() == MemoryKind::host) return;
    copy_.resize(vector.size());
    static_cast<DeviceStream*>(stream)->download(vector.data(), copy_.data(), vector.size_bytes());
    (void)stream->finish().has_value();
    span_ = copy_;
  }
  OnHost(const OnHost&) = delete;
  OnHost& operator=(const OnHost&) = delete;

  std::span<const T> span() const { return span_; }

 private:
  std::vector<T> copy_;
  std::span<const T> span_;
};

}  // namespace gossamer
