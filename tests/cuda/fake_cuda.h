// Access to the fake CUDA driver; see fake_driver.cc.
#pragma once

#include <memory>
#include <string>

#include "tests/cuda/fake_driver.h"
#include "transports/device_memory.h"

namespace gossamer::testing::fake_cuda {

std::string driver();  // the path of the driver library

std::shared_ptr<DeviceMemory> device();  // GPU 0

Counters counters();
inline std::size_t bytes_in_use() { return counters().bytes_in_use; }
bool owns(const void* data, std::size_t size);  // whether this is device memory

std::vector<std::string> unlaunched_kernels();  // those that were loaded but never launched

// Lets the next `copies` copies succeed and all later ones fail. Pass -1 to disable failures.
void fail_after(int copies);
// Makes every query of an event return a CUDA error without running any work. Pass 0 to undo this.
void set_event_status(int status);
// Skips all further kernels and lifts the memory limit, so that calls can be counted for a large model.
void only_count();
// Blocks the work that is enqueued on `stream` from now on, as a long kernel would. Null unblocks it.
void set_stalled(void* stream);
// Enqueues a function that may access device memory, on behalf of another CUDA library.
void enqueue(void* stream, std::function<void()> kernel);

// All copies fail during the lifetime of this object.
struct FailingCopies {
  FailingCopies() { fail_after(0); }
  ~FailingCopies() { fail_after(-1); }
};

// Asynchronous copies stay in flight during the lifetime of this object, unless a thread blocks on them.
struct HeldCopies {
  HeldCopies() { set_event_status(600); }  // CUDA_ERROR_NOT_READY
  ~HeldCopies() { set_event_status(0); }
  void fail() const { set_event_status(719); }  // CUDA_ERROR_LAUNCH_FAILED
};

}  // namespace gossamer::testing::fake_cuda
