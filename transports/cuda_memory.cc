// Implements DeviceMemory with the CUDA driver API.
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "base/cuda_driver.h"
#include "base/dynamic_library.h"
#include "transports/device_memory.h"

namespace gossamer {
namespace {

// A stream with an event after each copy.
class CudaCopyQueue final : public CopyQueue {
 public:
  explicit CudaCopyQueue(const cuda::PrimaryContext& context) : context_(context) {}

  ~CudaCopyQueue() override {
    wait();
    if (stream_ == nullptr) return;
    const cuda::ContextScope scope(context_);
    for (const cuda::EventHandle event : idle_events_) (void)api_.cuEventDestroy_v2(event);
    (void)api_.cuStreamDestroy_v2(stream_);
  }

  Result<> start(const std::byte* from, std::byte* to, std::size_t size,
                 std::shared_ptr<const void> owner) override {
    const cuda::ContextScope scope(context_);
    const std::lock_guard lock(mutex_);
    collect();  // frees buffers even if nobody asks for their copies
    if (failure_) return Failure(*failure_);
    const auto check = [&](cuda::Status status) -> Result<> {
      if (status == cuda::kSuccess) return {};
      return context_.check(status, "copying " + std::to_string(size) + " bytes", Errc::io);
    };
    if (stream_ == nullptr) GOSSAMER_TRY(check(api_.cuStreamCreate(&stream_, cuda::kStreamNonBlocking)));
    if (cuda::EventHandle event = nullptr; idle_events_.empty()) {
      GOSSAMER_TRY(check(api_.cuEventCreate(&event, cuda::kEventDisableTiming)));
      idle_events_.push_back(event);
    }
    if (size > 0) GOSSAMER_TRY(check(api_.cuMemcpyAsync(to, from, size, stream_)));
    if (const cuda::Status status = api_.cuEventRecord(idle_events_.back(), stream_);
        status != cuda::kSuccess) {
      (void)context_.synchronize(stream_);  // the caller may now free the memory
      return check(status);
    }
    in_flight_.push_back({idle_events_.back(), std::move(owner)});
    idle_events_.pop_back();
    ++started_;
    return {};
  }

  Ticket last() override {
    const std::lock_guard lock(mutex_);
    return started_;
  }

  Result<bool> is_complete(Ticket ticket) override {
    const std::lock_guard lock(mutex_);
    if (ticket <= completed_) return true;
    const cuda::ContextScope scope(context_);
    collect();
    if (ticket > completed_ && failure_) return Failure(*failure_);
    return ticket <= completed_;
  }

  void wait() override {
    const std::lock_guard lock(mutex_);
    if (in_flight_.empty()) return;
    const cuda::ContextScope scope(context_);
    end_all(context_.synchronize(stream_));
  }

 private:
  struct Copy {
    cuda::EventHandle event;
    std::shared_ptr<const void> owner;
  };

  // The following methods require the lock and the context.

  void collect() {
    while (!in_flight_.empty()) {
      const cuda::Status status = api_.cuEventQuery(in_flight_.front().event);
      if (status == cuda::kNotReady) return;
      if (status != cuda::kSuccess) {
        (void)context_.synchronize(stream_);
        return end_all(status);
      }
      end_oldest();
    }
  }

  void end_all(cuda::Status status) {
    if (const Result<> copied = context_.check(status, "copying a payload", Errc::io); !copied)
      failure_ = copied.error();
    while (!in_flight_.empty()) end_oldest();
  }

  void end_oldest() {
    idle_events_.push_back(in_flight_.front().event);
    in_flight_.pop_front();
    if (!failure_) ++completed_;
  }

  const cuda::PrimaryContext context_;
  const cuda::Api& api_ = context_.api();
  std::mutex mutex_;
  cuda::StreamHandle stream_ = nullptr;  // created by the first copy
  std::deque<Copy> in_flight_;
  std::vector<cuda::EventHandle> idle_events_;
  Ticket started_ = 0;
  Ticket completed_ = 0;
  std::optional<Error> failure_;  // permanent, like the failure of a CUDA context
};

class CudaMemory final : public DeviceMemory, public std::enable_shared_from_this<CudaMemory> {
 public:
  CudaMemory(const cuda::PrimaryContext& context, const std::string& driver) : context_(context) {
    if (const auto library = DynamicLibrary::open({driver}))
      export_range_ = library->find<ExportRange>("cuMemGetHandleForAddressRange");
    const int ordering = context.attribute(cuda::kWritesOrdering);
    flushes_ = ordering >= 0 && ordering < cuda::kOrderedForOwner;
    // CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS, and its bit for cuFlushGPUDirectRDMAWrites().
    constexpr int kFlushOptions = 117, kFlushByHost = 1;
    const int options = context.attribute(kFlushOptions);
    can_flush_ = options > 0 && (options & kFlushByHost) != 0;
  }

  ~CudaMemory() override {
    const cuda::ContextScope scope(context_);
    for (const auto& [size, memory] : staging_pool_) (void)api_.cuMemFreeHost(memory);
    for (const cuda::StreamHandle stream : idle_streams_) (void)api_.cuStreamDestroy_v2(stream);
  }

  Result<> open() {
    const cuda::ContextScope scope(context_);
    return context_.check(run([](cuda::StreamHandle) { return cuda::kSuccess; }), "creating a stream",
                          Errc::io);
  }

  int device() const override { return context_.device(); }
  std::string name() const override { return context_.name() + " (device " + std::to_string(device()) + ")"; }
  bool push_context() override { return context_.push(); }
  void pop_context() override { context_.pop(); }

  Result<std::byte*> allocate(std::size_t size) override {
    const cuda::ContextScope scope(context_);
    void* memory = nullptr;
    GOSSAMER_TRY(context_.check_allocation(api_.cuMemAlloc_v2(&memory, size), size, Errc::io));
    // Without this attribute a copy may return early, and the NIC would send stale data.
    const unsigned enable = 1;
    cuda::Status status = api_.cuPointerSetAttribute(&enable, cuda::kSyncMemops, memory);
    if (status == cuda::kSuccess)
      status = run([&](cuda::StreamHandle stream) { return api_.cuMemsetD8Async(memory, 0, size, stream); });
    if (status != cuda::kSuccess) (void)api_.cuMemFree_v2(memory);
    GOSSAMER_TRY(context_.check(status, "initializing memory", Errc::io));
    return static_cast<std::byte*>(memory);
  }

  void release(std::byte* memory) override {
    const cuda::ContextScope scope(context_);
    (void)api_.cuMemFree_v2(memory);
  }

  std::shared_ptr<std::byte[]> staging_buffer(std::size_t size) override {
    const cuda::ContextScope scope(context_);
    const std::lock_guard lock(mutex_);
    void* memory = nullptr;
    if (const auto fit = staging_pool_.lower_bound(size); fit != staging_pool_.end()) {
      size = fit->first;
      memory = staging_pool_.extract(fit).mapped();
    } else {
      size = std::bit_ceil(std::max<std::size_t>(size, 4096));  // compressed payloads vary in size
      // Pageable memory is slower, but works.
      if (api_.cuMemAllocHost_v2(&memory, size) != cuda::kSuccess) return DeviceMemory::staging_buffer(size);
    }
    return {static_cast<std::byte*>(memory), [self = shared_from_this(), size](std::byte* buffer) {
              const std::lock_guard pool_lock(self->mutex_);
              self->staging_pool_.emplace(size, buffer);
            }};
  }

  std::shared_ptr<void> pin(std::span<std::byte> memory) override {
    const cuda::ContextScope scope(context_);
    if (api_.cuMemHostRegister_v2(memory.data(), memory.size(), 0) != cuda::kSuccess) return nullptr;
    return {memory.data(), [self = shared_from_this()](void* pinned) {
              const cuda::ContextScope inner(self->context_);
              (void)self->api_.cuMemHostUnregister(pinned);
            }};
  }

  // With unified virtual addressing, the driver infers the direction of the copy.
  Result<> copy(const std::byte* from, std::byte* to, std::size_t size) override {
    if (size == 0) return {};
    const cuda::ContextScope scope(context_);
    const cuda::Status status =
        run([&](cuda::StreamHandle stream) { return api_.cuMemcpyAsync(to, from, size, stream); });
    return context_.check(status, "copying " + std::to_string(size) + " bytes", Errc::io);
  }

  std::unique_ptr<CopyQueue> make_queue() override { return std::make_unique<CudaCopyQueue>(context_); }

  Result<> flush_remote_writes() override {
    if (!flushes_) return {};
    if (!can_flush_) return fail(Errc::unsupported, name() + " cannot flush GPUDirect RDMA writes");
    const cuda::ContextScope scope(context_);
    return context_.check(api_.cuFlushGPUDirectRDMAWrites(cuda::kFlushCurrentContext, cuda::kFlushToOwner),
                          "flushing GPUDirect RDMA writes", Errc::io);
  }

  Dmabuf export_dmabuf(MemoryView memory) override {
    constexpr int kDmabufHandle = 1;
    const auto page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
    const std::size_t offset = reinterpret_cast<std::uintptr_t>(memory.data) % page;
    const std::size_t size = (offset + memory.size + page - 1) / page * page;
    const cuda::ContextScope scope(context_);
    int file = -1;
    if (!export_range_ ||
        export_range_(&file, memory.data - offset, size, kDmabufHandle, 0) != cuda::kSuccess)
      return {};
    return {FileDescriptor(file), offset};
  }

 private:
  using ExportRange = cuda::Status(void* handle, void* memory, std::size_t size, int type,
                                   unsigned long long flags);

  // Calls enqueue(stream) and waits for its work. Concurrent calls get different streams, so that they
  // overlap. A blocking stream would wait for the training work on the default stream.
  template <class Enqueue>
  cuda::Status run(const Enqueue& enqueue) {
    cuda::StreamHandle stream = nullptr;
    if (const std::lock_guard lock(mutex_); !idle_streams_.empty()) {
      stream = idle_streams_.back();
      idle_streams_.pop_back();
    }
    cuda::Status status = stream ? cuda::kSuccess : api_.cuStreamCreate(&stream, cuda::kStreamNonBlocking);
    if (status != cuda::kSuccess) return status;
    status = enqueue(stream);
    if (status == cuda::kSuccess) status = context_.synchronize(stream);
    const std::lock_guard lock(mutex_);
    idle_streams_.push_back(stream);
    return status;
  }

  const cuda::PrimaryContext context_;
  const cuda::Api& api_ = context_.api();
  ExportRange* export_range_ = nullptr;  // optional
  bool flushes_ = false;
  bool can_flush_ = false;
  std::mutex mutex_;
  std::vector<cuda::StreamHandle> idle_streams_;
  std::multimap<std::size_t, void*> staging_pool_;  // free buffers by size
};

}  // namespace

Result<std::shared_ptr<DeviceMemory>> make_cuda_memory(const CudaMemoryOptions& options) {
  GOSSAMER_TRY_ASSIGN(const auto context, cuda::PrimaryContext::open(options.device, options.driver));
  auto memory = std::make_shared<CudaMemory>(context, options.driver);
  GOSSAMER_TRY(memory->open());
  return memory;
}

}  // namespace gossamer
