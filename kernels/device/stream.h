// A stream of work on a GPU, for the device codecs.
//
// Work runs in the order of the calls and is complete when finish() returns.  Addresses are those of the
// device; only upload() and download() take host memory.  If a call that returns nothing fails, the next
// finish() returns the error.  make_cuda_stream() (kernels/cuda/cuda.h) opens a stream on a CUDA device.
//
// Belongs to one caller at a time.
#pragma once

#include <cstddef>
#include <functional>
#include <span>

#include "base/memory.h"
#include "base/result.h"
#include "kernels/device/work.h"

namespace gossamer {

class DeviceStream : public Stream {
 public:
  MemoryKind kind() const override { return MemoryKind::cuda; }
  // Errors: unsupported or internal, with the message of the device.  The stream is then unusable.
  Result<> finish() override = 0;

  // Orders this stream and one of another library, a cudaStream_t on the same device; null is CUDA's default
  // stream.  Work enqueued here from now on begins after all that `other` has now.
  virtual void wait_for_stream(void* other) = 0;
  // Work enqueued in `other` from now on begins after all that this stream has now.
  virtual void signal_stream(void* other) = 0;

  // Calls functions of another CUDA library, with this stream's device as the current one of the thread.
  // `stream` is the cudaStream_t.  If they fail, so does finish().
  virtual void call(const std::function<Result<>(void* stream)>& functions) = 0;

  virtual void launch(const device::Work& work) = 0;
  // `host` may be reused as soon as the call returns.
  virtual void upload(const void* host, void* device, std::size_t size) = 0;
  virtual void download(const void* device, void* host, std::size_t size) = 0;  // complete after finish()
  virtual void copy(const void* from, void* to, std::size_t size) = 0;          // on the device; no overlap
  virtual void clear(void* device, std::size_t size) = 0;                       // with zeros

  // Device memory, aligned to 256 bytes.  Errors: unsupported if there is not enough.
  virtual Result<std::byte*> allocate(std::size_t size) = 0;
  virtual void release(std::byte* memory) = 0;

  // At least `size` bytes for one call of a codec.  The next call with this slot may get the same memory.
  // Errors: as allocate().
  static constexpr unsigned kSlots = 2;
  virtual Result<std::byte*> scratch(std::size_t size, unsigned slot = 0) = 0;

  // How long the device takes for the work that `work` launches, in seconds.
  virtual Result<double> seconds_of(const std::function<void()>& work) = 0;
};

// Owns device memory.  Must be destroyed before its stream, and after the work on its memory is complete.
template <class T>
class DeviceBuffer {
 public:
  static Result<DeviceBuffer> make(DeviceStream& stream, std::size_t count) {
    GOSSAMER_TRY_ASSIGN(std::byte* const memory, stream.allocate(count * sizeof(T)));
    return DeviceBuffer(stream, reinterpret_cast<T*>(memory), count);
  }
  DeviceBuffer(DeviceBuffer&& other) noexcept
      : stream_(other.stream_),
        data_(std::exchange(other.data_, nullptr)),
        count_(std::exchange(other.count_, 0)) {}
  DeviceBuffer& operator=(DeviceBuffer&& other) noexcept {
    std::swap(stream_, other.stream_);
    std::swap(data_, other.data_);
    std::swap(count_, other.count_);
    return *this;
  }
  ~DeviceBuffer() {
    if (data_ != nullptr) stream_->release(reinterpret_cast<std::byte*>(data_));
  }

  T* data() const { return data_; }
  std::size_t size() const { return count_; }
  std::span<T> span() const { return {data_, count_}; }
  MemoryView view() const {
    return {reinterpret_cast<std::byte*>(data_), count_ * sizeof(T), MemoryKind::cuda};
  }

 private:
  DeviceBuffer(DeviceStream& stream, T* data, std::size_t count)
      : stream_(&stream), data_(data), count_(count) {}
  DeviceStream* stream_;
  T* data_;
  std::size_t count_;
};

}  // namespace gossamer
