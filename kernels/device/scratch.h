// Bump allocator for a stream's scratch memory.
#pragma once

#include <cstddef>
#include <type_traits>
#include <vector>

#include "kernels/device/stream.h"

namespace gossamer::device {

template <class T>
void upload(DeviceStream& stream, const std::vector<T>& from, T* to) {
  if (!from.empty()) stream.upload(from.data(), to, from.size() * sizeof(T));
}

class Scratch {
 public:
  template <class T>
  T* take(std::size_t count) {
    const std::size_t at = used_;
    used_ += (count * sizeof(T) + 255) / 256 * 256;
    return base_ == nullptr ? nullptr : reinterpret_cast<T*>(base_ + at);
  }
  template <class T>
  T* zeros(std::size_t count) {
    T* const array = take<T>(count);
    if (base_ != nullptr) stream_.clear(array, count * sizeof(T));
    return array;
  }
  template <class T>
  T* copy(const std::vector<T>& from) {
    T* const array = take<T>(from.size());
    if (base_ != nullptr) upload(stream_, from, array);
    return array;
  }

  // Returns make(scratch), where `make` allocates arrays from the given scratch slot. `make` is called twice;
  // the first call only measures the required size.
  template <class Make>
  static auto arrays(DeviceStream& stream, const Make& make, unsigned slot = 0)
      -> Result<std::invoke_result_t<Make, Scratch&>> {
    Scratch counted(stream), all(stream);
    make(counted);
    GOSSAMER_TRY_ASSIGN(all.base_, stream.scratch(counted.used_, slot));
    return make(all);
  }

 private:
  explicit Scratch(DeviceStream& stream) : stream_(stream) {}

  DeviceStream& stream_;
  std::byte* base_ = nullptr;  // null during the sizing pass
  std::size_t used_ = 0;
};

}  // namespace gossamer::device
