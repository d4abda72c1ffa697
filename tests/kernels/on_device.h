// Helpers for the device tests: guarded device vectors and bitwise comparison.
#pragma once

#include <cstring>
#include <span>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "kernels/device/stream.h"

namespace gossamer {

template <class T>
T must(Result<T> result) {
  if (!result) throw std::runtime_error(result.error().message);
  return std::move(*result);
}
inline void must(Result<> result) {
  if (!result) throw std::runtime_error(result.error().message);
}

// A device vector that is offset by `shift` elements from an aligned address and followed by a guard zone.
template <class T>
class OnDevice {
 public:
  OnDevice(DeviceStream& stream, const std::vector<T>& values, std::size_t shift)
      : stream_(stream),
        memory_(must(DeviceBuffer<T>::make(stream, shift + values.size() + kGuard))),
        shift_(shift),
        count_(values.size()) {
    std::vector<T> all(values);
    all.resize(count_ + kGuard, T(77));
    stream.upload(all.data(), memory_.data() + shift, all.size() * sizeof(T));
  }
  std::span<T> span() const { return memory_.span().subspan(shift_, count_); }
  std::vector<T> to_host() const {
    std::vector<T> all(count_ + kGuard);
    stream_.download(memory_.data() + shift_, all.data(), all.size() * sizeof(T));
    must(stream_.finish());
    for (std::size_t i = count_; i < all.size(); ++i)
      if (all[i] != T(77)) throw std::runtime_error("out-of-bounds write");
    all.resize(count_);
    return all;
  }

 private:
  static constexpr std::size_t kGuard = 64;
  DeviceStream& stream_;
  DeviceBuffer<T> memory_;
  std::size_t shift_, count_;
};

template <class T>
std::string difference(const char* what, const std::vector<T>& got, const std::vector<T>& expected) {
  if (got.size() != expected.size()) return std::string(what) + ": size mismatch";
  for (std::size_t i = 0; i < got.size(); ++i)
    if (std::memcmp(&got[i], &expected[i], sizeof(T)) != 0)
      return std::string(what) + ": differs at " + std::to_string(i);
  return {};
}

}  // namespace gossamer
