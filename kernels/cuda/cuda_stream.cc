#include <algorithm>
#include <bit>
#include <cstring>
#include <map>
#include <utility>

#include "kernels/cuda/cuda.h"
#include "kernels/cuda/launch.h"

namespace gossamer {
namespace {

class CudaStream final : public DeviceStream {
 public:
  explicit CudaStream(int device) : device_(device) {}

  ~CudaStream() override {
    const DeviceGuard guard(this);
    if (stream_ != nullptr) cudaStreamSynchronize(stream_);
    for (const Scratch& entry : scratch_)
      if (small_.find(entry.memory) == small_.end()) cudaFree(entry.memory);
    for (const auto& [memory, size] : small_) cudaFree(memory);
    if (staging_ != nullptr) cudaFreeHost(staging_);
    if (begin_ != nullptr) cudaEventDestroy(begin_);
    if (end_ != nullptr) cudaEventDestroy(end_);
    if (mark_ != nullptr) cudaEventDestroy(mark_);
    if (stream_ != nullptr) cudaStreamDestroy(stream_);
  }

  Result<> open() {
    const DeviceGuard guard(this);
    record(cudaStreamCreateWithFlags(&stream_, cudaStreamNonBlocking), "creating a stream");
    record(cudaEventCreateWithFlags(&mark_, cudaEventDisableTiming), "creating an event");
    record(cudaEventCreate(&begin_), "creating an event");
    record(cudaEventCreate(&end_), "creating an event");
    record(cudaMallocHost(reinterpret_cast<void**>(&staging_), kStaging),
           "allocating the pinned staging buffer");
    return status();
  }

  Result<> finish() override {
    const DeviceGuard guard(this);
    synchronize();
    return status();
  }

  void wait_for_stream(void* other) override { order(static_cast<cudaStream_t>(other), stream_); }
  void signal_stream(void* other) override { order(stream_, static_cast<cudaStream_t>(other)); }

  void call(const std::function<Result<>(void* stream)>& functions) override {
    const DeviceGuard guard(this);
    if (callback_status_) callback_status_ = functions(stream_);
  }

  void launch(const device::Work& work) override {
    const DeviceGuard guard(this);
    record(cuda::launch(stream_, work), "launching a kernel");
  }

  void upload(const void* host, void* device, std::size_t size) override {
    const DeviceGuard guard(this);
    if (size == 0) return;
    // Stage the copy through pinned memory. With pageable memory, CUDA may either synchronize the stream or
    // read the caller's buffer after this call returns.
    if (size > kStaging - staged_) synchronize();
    const bool stages = size <= kStaging;
    std::byte* const from = staging_ + staged_;
    if (stages) {
      std::memcpy(from, host, size);
      staged_ += (size + kStagingStep - 1) / kStagingStep * kStagingStep;
    }
    record(cudaMemcpyAsync(device, stages ? from : host, size, cudaMemcpyHostToDevice, stream_),
           "copying to the device");
    if (!stages) synchronize();
  }
  void download(const void* device, void* host, std::size_t size) override {
    const DeviceGuard guard(this);
    if (size > 0)
      record(cudaMemcpyAsync(host, device, size, cudaMemcpyDeviceToHost, stream_), "copying from the device");
  }
  void copy(const void* from, void* to, std::size_t size) override {
    const DeviceGuard guard(this);
    if (size > 0)
      record(cudaMemcpyAsync(to, from, size, cudaMemcpyDeviceToDevice, stream_), "copying on the device");
  }
  void clear(void* device, std::size_t size) override {
    const DeviceGuard guard(this);
    if (size > 0) record(cudaMemsetAsync(device, 0, size, stream_), "clearing memory");
  }

  // Small allocations are cached, because cudaMalloc and cudaFree synchronize the whole device.
  Result<std::byte*> allocate(std::size_t size) override {
    const DeviceGuard guard(this);
    size = size <= kSmall ? std::bit_ceil(std::max<std::size_t>(size, 4096)) : size;
    std::vector<std::byte*>* const free_list = size <= kSmall ? &free_lists_[size] : nullptr;
    if (free_list != nullptr && !free_list->empty()) {
      std::byte* const memory = free_list->back();
      free_list->pop_back();
      return memory;
    }
    void* memory = nullptr;
    if (const cudaError_t error = cudaMalloc(&memory, size); error == cudaErrorMemoryAllocation) {
      (void)cudaGetLastError();
      return fail(Errc::unsupported, "CUDA: failed to allocate " + std::to_string(size) +
                                         " bytes of device memory: " + cudaGetErrorString(error));
    } else if (error != cudaSuccess) {  // probably an asynchronous error from earlier work
      record(error, "allocating memory");
      return Failure(status().error());
    }
    if (free_list != nullptr) small_[static_cast<std::byte*>(memory)] = size;
    return static_cast<std::byte*>(memory);
  }
  void release(std::byte* memory) override {
    if (const auto small = small_.find(memory); small != small_.end())
      return free_lists_[small->second].push_back(memory);
    const DeviceGuard guard(this);
    record(cudaFree(memory), "releasing memory");  // synchronizes the device
  }

  Result<std::byte*> scratch(std::size_t size, unsigned slot) override {
    Scratch& buffer = scratch_[slot];
    if (size <= buffer.size && buffer.memory != nullptr) return buffer.memory;
    if (buffer.memory != nullptr) release(std::exchange(buffer.memory, nullptr));
    // Over-allocate by 25% so that slightly larger requests do not reallocate.
    GOSSAMER_TRY_ASSIGN(buffer.memory, allocate(size + size / 4));
    buffer.size = size + size / 4;
    return buffer.memory;
  }

  Result<double> seconds_of(const std::function<void()>& work) override {
    const DeviceGuard guard(this);
    record(cudaEventRecord(begin_, stream_), "timing");
    work();
    record(cudaEventRecord(end_, stream_), "timing");
    GOSSAMER_TRY(finish());
    float milliseconds = 0;
    record(cudaEventElapsedTime(&milliseconds, begin_, end_), "timing");
    GOSSAMER_TRY(status());
    return 1e-3 * static_cast<double>(milliseconds);
  }

 private:
  // Makes the stream's device current for the calling thread, and restores the previous device on
  // destruction.
  class DeviceGuard {
   public:
    explicit DeviceGuard(CudaStream* stream) {
      int current = stream->device_;
      cudaError_t error = cudaGetDevice(&current);
      if (error == cudaSuccess && current != stream->device_ &&
          (error = cudaSetDevice(stream->device_)) == cudaSuccess)
        before_ = current;
      stream->record(error, "selecting the device");
    }
    ~DeviceGuard() {
      if (before_ >= 0) cudaSetDevice(before_);
    }
    DeviceGuard(const DeviceGuard&) = delete;
    DeviceGuard& operator=(const DeviceGuard&) = delete;

   private:
    int before_ = -1;
  };

  void order(cudaStream_t earlier, cudaStream_t later) {
    const DeviceGuard guard(this);
    record(cudaEventRecord(mark_, earlier), "ordering streams");
    record(cudaStreamWaitEvent(later, mark_, 0), "ordering streams");
  }

  void synchronize() {
    record(cudaStreamSynchronize(stream_), "synchronizing the stream");
    staged_ = 0;
  }

  void record(cudaError_t error, const char* operation) {
    if (error == cudaSuccess) return;
    (void)cudaGetLastError();  // reset the error so that other CUDA users on this thread do not see it
    if (error_ != cudaSuccess) return;
    error_ = error;
    operation_ = operation;
  }

  Result<> status() const {
    if (error_ == cudaSuccess) return callback_status_;
    const bool missing = error_ == cudaErrorNoKernelImageForDevice || error_ == cudaErrorInsufficientDriver ||
                         error_ == cudaErrorUnsupportedPtxVersion;
    return fail(missing ? Errc::unsupported : Errc::internal,
                std::string("CUDA device ") + std::to_string(device_) + ", " + operation_ + ": " +
                    cudaGetErrorString(error_));
  }

  const int device_;
  cudaStream_t stream_ = nullptr;
  cudaEvent_t mark_ = nullptr;  // for order()
  cudaEvent_t begin_ = nullptr, end_ = nullptr;
  static constexpr std::size_t kStaging = std::size_t{1} << 20, kStagingStep = 64;
  std::byte* staging_ = nullptr;  // pinned buffer for upload()
  std::size_t staged_ = 0;        // bytes of staging_ used since the last synchronize()
  struct Scratch {
    std::byte* memory = nullptr;
    std::size_t size = 0;
  } scratch_[kSlots];
  static constexpr std::size_t kSmall = std::size_t{1} << 20;
  std::map<std::byte*, std::size_t> small_;                    // size of every small allocation
  std::map<std::size_t, std::vector<std::byte*>> free_lists_;  // free small allocations by size
  cudaError_t error_ = cudaSuccess;                            // first CUDA error
  const char* operation_ = "";
  Result<> callback_status_;  // first error returned within call()
};

}  // namespace

Result<std::vector<CudaDevice>> cuda_devices() {
  int count = 0;  // unchanged if there is no driver
  if (const cudaError_t error = cudaGetDeviceCount(&count); error != cudaSuccess) {
    cudaGetLastError();
    return fail(Errc::unsupported, std::string("no CUDA device: ") + cudaGetErrorString(error));
  }
  if (count == 0)
    return fail(Errc::unsupported, "no CUDA device found; check nvidia-smi and CUDA_VISIBLE_DEVICES");
  std::vector<CudaDevice> devices;
  for (int d = 0; d < count; ++d) {
    cudaDeviceProp properties{};
    if (const cudaError_t error = cudaGetDeviceProperties(&properties, d); error != cudaSuccess)
      return fail(Errc::unsupported, "CUDA device " + std::to_string(d) + ": " + cudaGetErrorString(error));
    devices.push_back({properties.name, properties.totalGlobalMem, properties.major, properties.minor});
  }
  return devices;
}

Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device) {
  GOSSAMER_TRY_ASSIGN(const std::vector<CudaDevice> devices, cuda_devices());
  if (device < 0 || static_cast<std::size_t>(device) >= devices.size())
    return fail(Errc::invalid_argument, "CUDA device " + std::to_string(device) +
                                            " does not exist; valid indices are 0 to " +
                                            std::to_string(devices.size() - 1));
  auto stream = std::make_unique<CudaStream>(device);
  GOSSAMER_TRY(stream->open());
  return stream;
}

}  // namespace gossamer
