// Connects a session's CUDA stream to that of its caller.
#pragma once

#include "kernels/cuda/nvtx.h"
#include "kernels/device/stream.h"
#include "runtime/group/data_plane/data_plane.h"

namespace gossamer {

// Orders the session's device work after the caller's earlier work, and before the caller's later work.
class StreamGuard {
 public:
  // A profiler shows the guard's lifetime under the name of the calling method.
  StreamGuard(DataPlane& data, const Vector& vector, const char* call = __builtin_FUNCTION())
      : range_(call), data_(data), stream_(vector.stream) {
    if (data_.stream().kind() == MemoryKind::host) return;
    const auto guard = data_.lock();
    static_cast<DeviceStream&>(data_.stream()).wait_for_stream(stream_);
  }
  ~StreamGuard() {
    if (data_.stream().kind() == MemoryKind::host) return;
    const auto guard = data_.lock();
    static_cast<DeviceStream&>(data_.stream()).signal_stream(stream_);
  }
  StreamGuard(const StreamGuard&) = delete;
  StreamGuard& operator=(const StreamGuard&) = delete;

 private:
  const NvtxRange range_;
  DataPlane& data_;
  void* stream_;
};

}  // namespace gossamer
