// The test hooks of the fake CUDA driver. Tests use them through fake_cuda.h.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

namespace gossamer::testing::fake_cuda {

// Totals since the start of the process.
struct Counters {
  std::uint64_t contexts = 0;  // bit d is set if GPU d has a context
  std::uint64_t calls_without_context = 0;
  std::uint64_t allocations = 0, pinned_allocations = 0;
  std::uint64_t bytes_in_use = 0;
  std::uint64_t synchronizations = 0;
  std::uint64_t thread_synchronizations = 0;  // by the thread that reads the counters
  // On streams with a raised priority, which only sessions create.
  std::uint64_t session_synchronizations = 0, session_launches = 0;
  std::uint64_t host_copies = 0;      // between the host and a device
  std::uint64_t pageable_copies = 0;  // host copies whose host memory is not pinned
  std::uint64_t downloaded_bytes = 0;
  std::uint64_t ipc_copies = 0, ipc_bytes = 0;  // from or to the memory of another process
  std::uint64_t flushes = 0;
  std::uint64_t stalled_threads = 0;  // currently blocked by set_stalled()
  std::uint64_t context_depth = 0;    // current size of the reading thread's context stack
  std::uint64_t spinning_waits = 0;   // for a stream or an event, during which a real driver occupies a core
  // Calls of background threads that would have invalidated a CUDA graph, if one had been under capture.
  std::uint64_t capture_hazards = 0;
};

extern "C" {
void fake_cuda_counters(Counters* counters);
void fake_cuda_fail_after(int copies);
void fake_cuda_set_event_status(int status);
void fake_cuda_only_count();
void fake_cuda_set_stalled(void* stream);
bool fake_cuda_owns(const void* data, std::size_t size);
void fake_cuda_unlaunched_kernels(std::vector<std::string>* names);
// A running kernel locks the driver, so it must not wait long. Instead, the stream polls `can_start` once it
// has reached the kernel, while other threads can use the driver.
void fake_cuda_enqueue(void* stream, std::function<void()> kernel, std::function<bool()> can_start = {});
}

}  // namespace gossamer::testing::fake_cuda
