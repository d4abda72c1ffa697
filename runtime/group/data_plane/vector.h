// The argument through which callers pass models and gradients to a session.
#pragma once

#include <cstddef>
#include <span>

#include "base/check.h"
#include "base/memory.h"
#include "base/vector_view.h"

namespace gossamer {

// A non-owning view of a model or gradient in host or device memory.
struct Vector {
  float* data = nullptr;
  std::size_t size = 0;
  MemoryKind kind = MemoryKind::host;
  // For device memory: the cudaStream_t that produces the vector and uses it after the call. The session
  // orders its work on that stream without blocking the host. Null is the default stream.
  void* stream = nullptr;
  // Replaces `data` for a vector that consists of separate tensors or has 16-bit elements, which are
  // converted one chunk at a time. Requires supports_segments() (runtime/config/composition.h).
  std::span<const VectorSegment> segments = {};

  Vector() = default;
  Vector(std::span<float> host) : data(host.data()), size(host.size()) {}
  Vector(float* first, std::size_t count, MemoryKind memory, void* cuda_stream = nullptr)
      : data(first), size(count), kind(memory), stream(cuda_stream) {}
  // These point to device memory unless `kind` is host. span() requires that there are no segments.
  VectorView view() const {
    return segments.empty() ? VectorView(std::span(data, size)) : VectorView(segments);
  }
  std::span<float> span() const { return view().flat(); }
  std::span<float> host() const {
    GOSSAMER_CHECK(kind == MemoryKind::host, "expected a vector in host memory");
    return span();
  }
};

}  // namespace gossamer
