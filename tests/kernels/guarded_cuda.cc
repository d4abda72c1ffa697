// Replaces kernels/cuda/cuda_stream.cc with a single device backed by GuardedStream.
#include "kernels/cuda/cuda.h"
#include "tests/kernels/guarded_stream.h"

// Called by tests/trainer/fake_cublas.cc.
void run_on_guarded_stream(void* stream, std::function<void()> kernel);
void run_on_guarded_stream(void* stream, std::function<void()> kernel) {
  static_cast<gossamer::testing::GuardedStream*>(stream)->run(std::move(kernel));
}

namespace gossamer {

Result<std::vector<CudaDevice>> cuda_devices() { return std::vector<CudaDevice>{{"guarded", 1 << 30, 9, 0}}; }

Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device) {
  if (device != 0) return fail(Errc::invalid_argument, "there is only CUDA device 0");
  return std::make_unique<testing::GuardedStream>();
}

}  // namespace gossamer
