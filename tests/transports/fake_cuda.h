// A fake CUDA device backed by fake_cuda_driver.cc. Its memory faults on direct access.
#pragma once

#include <cstddef>
#include <memory>
#include <string>

#include "transports/device_memory.h"

namespace gossamer::testing::fake_cuda {

std::string driver();  // the path of the driver library

std::shared_ptr<DeviceMemory> device();

// Lets the next `copies` copies succeed and all later ones fail. Pass -1 to disable failures.
void fail_after(int copies);
int flushes();
std::size_t bytes_in_use();
bool owns(const void* data, std::size_t size);  // whether this is device memory
int contexts();                                 // contexts that are current on this thread

// Emulates a running kernel: the CPU may access device memory while this object exists.
struct KernelScope {
  KernelScope();
  ~KernelScope();
};

// All copies fail during the lifetime of this object.
struct FailingCopies {
  FailingCopies() { fail_after(0); }
  ~FailingCopies() { fail_after(-1); }
};

}  // namespace gossamer::testing::fake_cuda
