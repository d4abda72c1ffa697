// Presents a program's separate tensors as the single vector that an ExchangeSession exchanges.
//
// TensorMemory hides whether the tensors are on the host or on a GPU, and TensorList whether they are
// adjacent and float32. Neither owns the tensors, and neither is thread-safe.
#pragma once

#include <gossamer/model.h>

#include <memory>
#include <span>
#include <vector>

#include "kernels/buffer.h"
#include "runtime/session/session.h"

namespace gossamer {

std::size_t element_count(const TensorView& tensor);
std::span<std::byte> bytes_of(const TensorView& tensor);

// The memory that holds a Model: the host's, or a GPU's together with the program's CUDA stream.
class TensorMemory {
 public:
  static Result<TensorMemory> open(const Model& model);

  MemoryKind kind() const { return stream_->kind(); }
  // Null on the host.
  Stream* device() const { return kind() == MemoryKind::host ? nullptr : stream_.get(); }
  Vector vector(std::span<float> values) const {
    return {values.data(), values.size(), kind(), program_stream_};
  }

  // Calls work(Stream&), ordered after the program's earlier work and before its later work.
  template <class Work>
  void enqueue(const Work& work) const {
    if (device()) static_cast<DeviceStream&>(*stream_).wait_for_stream(program_stream_);
    work(*stream_);
    if (device()) static_cast<DeviceStream&>(*stream_).signal_stream(program_stream_);
  }

  // Copy between this memory and the host's, and wait for the copy.
  Result<> download(std::span<const std::byte> from, void* host) const;
  Result<> upload(const void* host, std::span<std::byte> to) const;

 private:
  std::unique_ptr<Stream> stream_;
  void* program_stream_ = nullptr;
};

// Tensors in the order in which they form a vector.
class TensorList {
 public:
  // `memory` must outlive this object. REQUIRES: the tensors are floating-point.
  TensorList(const TensorMemory& memory, std::span<const TensorView> tensors);

  std::size_t size() const { return segments_.empty() ? 0 : VectorView(segments_).size(); }
  const VectorSegment& operator[](std::size_t index) const { return segments_[index]; }
  std::span<const VectorSegment> segments() const { return segments_; }
  void set_data(std::size_t index, void* data) { segments_[index].data = data; }

  // Returns the tensors in place. The result has no segments if they are one array of float32.
  Vector in_place() const;

  // A float32 copy of the tensors, for algorithms that need one array. read() updates it from one tensor or
  // all of them, and write() copies it back.
  std::span<float> copy();
  void read(std::size_t index);
  void read();
  void write();

 private:
  const TensorMemory& memory_;
  std::vector<VectorSegment> segments_;
  Buffer<float> copy_;
};

}  // namespace gossamer
