// The emulated device that the fake libnccl.so.2 needs from the test program.
#pragma once

#include <cstddef>

struct FakeNcclDevice {
  // Runs `work` in stream order.
  void (*enqueue)(void* stream, void (*work)(void*), void* data);
  bool (*owns)(const void* data, std::size_t size);
  void (*copy)(const void* from, void* to, std::size_t size);  // either side may be host memory
};
extern "C" void fake_nccl_use(const FakeNcclDevice* device);
