// cuBLAS wrapper for GPU matrix multiplication. Internal to trainer/.
//
// The library is loaded on demand, so Gossamer builds and runs without it.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <string>

#include "base/result.h"
#include "kernels/device/stream.h"
#include "trainer/multiply.h"

namespace gossamer {

class Cublas {
 public:
  // `library` is a name or path for dlopen(); if empty, the newest installed version is used. The stream must
  // outlive this object. Errors: unsupported if the library is missing or cannot use the device.
  static Result<std::unique_ptr<Cublas>> load(DeviceStream& stream, const std::string& library = "");
  ~Cublas();
  Cublas(const Cublas&) = delete;
  Cublas& operator=(const Cublas&) = delete;

  // c = a b in float32, with shapes a [rows, depth] and b [depth, columns]. c may be
  // uninitialized. Errors are reported by the stream's finish().
  // REQUIRES: a and b each have one unit stride, and c is contiguous and row-major.
  void multiply(std::size_t rows, std::size_t columns, std::size_t depth, StridedMatrix a, StridedMatrix b,
                float* c);

 private:
  struct Functions;
  Cublas(DeviceStream& stream, std::unique_ptr<const Functions> functions);
  Result<> check(int status, const char* operation) const;

  DeviceStream& stream_;
  std::unique_ptr<const Functions> functions_;
  void* handle_ = nullptr;
};

}  // namespace gossamer
