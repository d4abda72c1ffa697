#include <array>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <utility>

#include "base/check.h"
#include "kernels/cuda/cuda.h"
#include "kernels/cuda/memory_pool.h"
#include "kernels/cuda/module.h"

namespace gossamer {
namespace cuda {
namespace {

using KernelTable = std::array<FunctionHandle, kKernelIds>;

Result<> check_build() {
  if (!kernel_ptx().empty()) return {};
  return fail(Errc::unsupported,
              "this build has no CUDA support; install the toolkit and rebuild with -Dcuda=enabled");
}

// `image` is the PTX or the fat binary.
Result<KernelTable> load_module(const PrimaryContext& context, const void* image) {
  const std::string_view ptx = kernel_ptx();
  ModuleHandle module = nullptr;
  GOSSAMER_TRY(context.check(context.api().cuModuleLoadData(&module, image),
                             "compiling the kernels, which need compute capability 7.5", Errc::unsupported));
  KernelTable table{};
  constexpr std::string_view kEntry = ".entry ";
  for (std::size_t at = ptx.find(kEntry); at != ptx.npos; at = ptx.find(kEntry, at)) {
    at += kEntry.size();
    const std::string name(ptx.substr(at, ptx.find('(', at) - at));
    GOSSAMER_CHECK(name.starts_with(kKernelPrefix), "unexpected kernel name in the PTX");
    FunctionHandle& function = table.at(std::stoul(name.substr(kKernelPrefix.size())));
    GOSSAMER_TRY(context.check(context.api().cuModuleGetFunction(&function, module, name.c_str()),
                               "loading a kernel", Errc::unsupported));
  }
  return table;
}

// Loads the kernels once per context, which must be current.
Result<const KernelTable*> load_kernels(const PrimaryContext& context) {
  static std::mutex mutex;
  static auto& tables = *new std::map<ContextHandle, KernelTable>;
  const std::lock_guard lock(mutex);
  if (const auto found = tables.find(context.handle()); found != tables.end()) return &found->second;

  // The driver needs an aligned image, and may read it until a kernel is first launched.
  static const auto& fatbin = *new std::string(kernel_fatbin());
  auto table = load_module(context, fatbin.data());
  // The GPU has another architecture, or the driver is older than the toolkit.
  if (!table) table = load_module(context, kernel_ptx().data());
  GOSSAMER_TRY(table);
  return &(tables[context.handle()] = *table);
}

class CudaStream final : public DeviceStream {
 public:
  explicit CudaStream(const PrimaryContext& context) : context_(context) {}

  ~CudaStream() override {
    const Scope scope = enter();
    pool_.reset();
    for (const EventHandle event : {mark_, diverted_, begin_, end_})
      if (event != nullptr) (void)api_.cuEventDestroy_v2(event);
    for (const EventHandle event : marks_) (void)api_.cuEventDestroy_v2(event);
    for (const EventHandle event : spare_events_) (void)api_.cuEventDestroy_v2(event);
    if (stream_ != nullptr && !is_borrowed_) (void)api_.cuStreamDestroy_v2(stream_);
  }

  Result<> open(const CudaStreamOptions& options) {
    constexpr int kHighestPriority = -100;  // the driver clamps it to the device's range
    const Scope scope = enter();
    GOSSAMER_TRY_ASSIGN(kernels_, load_kernels(context_));
    if (options.shared) {
      stream_ = *options.shared;
      is_borrowed_ = true;
      staging_size_ = 2 * kStagedDownloadMax;  // there may be thousands of these objects
    } else {
      record(api_.cuStreamCreateWithPriority(&stream_, kStreamNonBlocking,
                                             options.high_priority ? kHighestPriority : 0),
             "creating a stream");
    }
    record(api_.cuEventCreate(&mark_, kEventDisableTiming), "creating an event");
    record(api_.cuEventCreate(&diverted_, kEventDisableTiming), "creating an event");
    record(api_.cuEventCreate(&begin_, 0), "creating an event");
    record(api_.cuEventCreate(&end_, 0), "creating an event");
    GOSSAMER_TRY(status_);
    pool_.emplace(context_, stream_, options.allocator);
    GOSSAMER_TRY_ASSIGN(staging_, pool_->allocate_pinned(staging_size_ + sizeof(device::Status)));
    flags_ = new (staging_ + staging_size_) device::Status;
    return {};
  }

  Result<> finish() override {
    const Scope scope = enter();
    synchronize();
    return status_;
  }
  Mark mark() override {
    const Scope scope = enter();
    if (is_borrowed_) synchronize();
    if (is_borrowed_ || (!busy_ && !shared_)) return reached_;
    marks_.push_back(take_event());
    record(api_.cuEventRecord(marks_.back(), stream_), "recording an event");
    return reached_ + marks_.size();
  }
  Result<bool> reached(Mark mark) override {
    const Scope scope = enter();
    while (reached_ < mark && status_) {
      const Status status = api_.cuEventQuery(marks_.front());
      if (status == kNotReady) break;
      record(status, "running the stream's work");
      pass_mark();
      check_flags(reached_);
    }
    GOSSAMER_TRY(status_);
    return reached_ >= mark;
  }
  bool waits_for_other() override {
    const Scope scope = enter();
    return follows_ && !idle();
  }
  bool idle() override {
    const Scope scope = enter();
    if (is_borrowed_) synchronize();
    if (is_borrowed_ || (!busy_ && !shared_)) return true;
    const Status status = api_.cuStreamQuery(stream_);
    if (status != kNotReady) completed(status);
    return status != kNotReady;
  }
  void wait_idle() const override {
    const ContextScope scope(context_);
    (void)context_.synchronize(stream_);
  }

  void wait_for_stream(void* other) override { order(other, stream_); }
  void signal_stream(void* other) override { order(stream_, other); }

  void divert(void* other, const std::function<void()>& launches) override {
    const Scope scope = enter();
    diversion_ = other;
    launches();
    diversion_.reset();
    record(api_.cuEventRecord(diverted_, other), "ordering streams");
  }
  void wait_for_diverted() override {
    const Scope scope = enter();
    busy_ = follows_ = true;
    record(api_.cuStreamWaitEvent(stream_, diverted_, 0), "ordering streams");
  }

  std::function<bool()> watch(void* other) override {
    const Scope scope = enter();
    if (is_borrowed_) record(context_.synchronize(other), "running the caller's work");
    const std::shared_ptr<EventHandle> event(new EventHandle(take_event()), [this](EventHandle* unused) {
      const std::lock_guard lock(mutex_);
      spare_events_.push_back(*std::unique_ptr<EventHandle>(unused));
    });
    record(api_.cuEventRecord(*event, other), "recording an event");
    return [this, event] {
      const Scope query = enter();
      const Status status = api_.cuEventQuery(*event);
      if (status != kNotReady) record(status, "running the caller's work");
      return status != kNotReady;
    };
  }

  void call(const std::function<Result<>(void* stream)>& functions) override {
    const Scope scope = enter();
    busy_ = true;
    shared_ = true;
    if (status_) status_ = functions(stream_);
  }

  void launch(const device::Work& work) override {
    std::visit(
        [&]<class Work>(const Work& item) {
          unsigned id = kernel_id(work.index());
          if constexpr (kHasKernelPerCode<Work>) id = kernel_id(work.index(), item.quantizer.code);
          device::with_kernel(item, [&](const auto& kernel) { launch_kernel(id, &kernel, kernel.warps()); });
        },
        work);
  }

  // Small transfers go through pinned memory, because a copy of pageable memory may block.
  void upload(const void* host, void* device, std::size_t size) override {
    if (size == 0) return;
    const Scope scope = enter();
    if (size <= staging_size_) return copy(std::memcpy(take_staging(size), host, size), device, size);
    copy(host, device, size);
    synchronize();
  }
  void download(const void* device, void* host, std::size_t size) override {
    if (size == 0 || size > kStagedDownloadMax) return copy(device, host, size);
    const Scope scope = enter();
    std::byte* const staged = take_staging(size);
    copy(device, staged, size);
    downloads_.push_back({staged, host, size});
  }
  void copy(const void* from, void* to, std::size_t size) override {
    if (size == 0) return;
    const Scope scope = enter();
    busy_ = true;
    record(api_.cuMemcpyAsync(to, from, size, stream_), "copying memory");
  }
  void clear(void* device, std::size_t size) override {
    if (size == 0) return;
    const Scope scope = enter();
    busy_ = true;
    record(api_.cuMemsetD8Async(device, 0, size, stream_), "clearing memory");
  }

  Result<std::byte*> allocate(std::size_t size) override {
    const Scope scope = enter();
    return pool_->allocate(size);
  }
  Result<std::byte*> allocate_pinned(std::size_t size) override {
    const Scope scope = enter();
    return pool_->allocate_pinned(size);
  }
  void release(std::byte* memory) override {
    const Scope scope = enter();
    pool_->release(memory);
  }

  Result<const std::byte*> constant(std::span<const std::byte> bytes) override {
    constexpr std::size_t kBlockSize = 16 << 10;
    const Scope scope = enter();
    std::string key(reinterpret_cast<const char*>(bytes.data()), bytes.size());
    if (const auto found = constants_.find(key); found != constants_.end()) return found->second;
    const std::size_t size = padded(bytes.size(), 16);
    if (size > constant_space_.size()) {
      GOSSAMER_TRY_ASSIGN(std::byte* const block, allocate(std::max(size, kBlockSize)));
      constant_space_ = {block, std::max(size, kBlockSize)};
    }
    std::byte* const copy = std::exchange(constant_space_, constant_space_.subspan(size)).data();
    upload(bytes.data(), copy, bytes.size());
    return constants_[std::move(key)] = copy;
  }

  device::Status* defer(std::function<Result<>()> diagnose) override {
    const Scope scope = enter();
    deferred_.push_back({reached_ + marks_.size() + 1, std::move(diagnose)});
    return flags_;
  }

  Result<std::byte*> scratch(std::size_t size, unsigned slot) override {
    std::span<std::byte>& buffer = scratch_[slot];
    if (buffer.data() != nullptr && size <= buffer.size()) return buffer.data();
    if (buffer.data() != nullptr) release(std::exchange(buffer, {}).data());
    size += size / 4;  // so that slightly larger requests do not reallocate
    GOSSAMER_TRY_ASSIGN(std::byte* const memory, allocate(size));
    buffer = {memory, size};
    return memory;
  }

  Result<double> seconds_of(const std::function<void()>& work) override {
    const Scope scope = enter();
    record(api_.cuEventRecord(begin_, stream_), "timing");
    work();
    record(api_.cuEventRecord(end_, stream_), "timing");
    completed(context_.synchronize(stream_));
    float milliseconds = 0;
    record(api_.cuEventElapsedTime(&milliseconds, begin_, end_), "timing");
    GOSSAMER_TRY(status_);
    return 1e-3 * static_cast<double>(milliseconds);
  }

  bool is_busy(void* other) const override {
    const ContextScope scope(context_);
    return (is_borrowed_ ? context_.synchronize(other) : api_.cuStreamQuery(other)) == kNotReady;
  }

 private:
  static constexpr std::size_t kStagedDownloadMax = 64 << 10;

  // The training thread may copy vectors while the engine thread uses the stream.
  struct Scope {
    std::lock_guard<std::recursive_mutex> lock;
    ContextScope context;
  };
  struct Download {
    const std::byte* staged;
    void* host;
    std::size_t size;
  };

  struct Deferred {
    Mark mark;  // the first one after its kernels
    std::function<Result<>()> diagnose;
  };

  Scope enter() { return {std::lock_guard(mutex_), ContextScope(context_)}; }

  void launch_kernel(unsigned id, const void* argument, std::uint64_t warps) {
    const std::uint64_t blocks = device::ceil_div(warps, kThreadsPerBlock / device::kLanes);
    if (blocks == 0) return;
    GOSSAMER_CHECK(blocks <= 0x7fffffff, "the kernel exceeds the maximum grid size");
    const Scope scope = enter();
    busy_ |= !diversion_;
    void* arguments[] = {const_cast<void*>(argument)};
    record(api_.cuLaunchKernel((*kernels_)[id], static_cast<unsigned>(blocks), 1, 1, kThreadsPerBlock, 1, 1,
                               0, diversion_.value_or(stream_), arguments, nullptr),
           "launching a kernel");
  }

  void order(StreamHandle earlier, StreamHandle later) {
    if (earlier == later) return;
    const Scope scope = enter();
    if (later == stream_) busy_ = follows_ = true;
    record(api_.cuEventRecord(mark_, earlier), "ordering streams");
    record(api_.cuStreamWaitEvent(later, mark_, 0), "ordering streams");
  }

  EventHandle take_event() {
    if (spare_events_.empty())
      record(api_.cuEventCreate(&spare_events_.emplace_back(), kEventDisableTiming), "creating an event");
    const EventHandle event = spare_events_.back();
    spare_events_.pop_back();
    return event;
  }

  std::byte* take_staging(std::size_t size) {
    if (size > staging_size_ - staged_) synchronize();
    return staging_ + std::exchange(staged_, staged_ + (size + 63) / 64 * 64);
  }

  void synchronize() {
    if (busy_ || shared_) completed(context_.synchronize(stream_));
  }

  void completed(Status status) {
    record(status, "running the stream's work");
    for (const Download& download : downloads_) std::memcpy(download.host, download.staged, download.size);
    downloads_.clear();
    staged_ = 0;
    busy_ = follows_ = false;
    while (!marks_.empty()) pass_mark();
    check_flags(reached_ + 1);
  }

  void pass_mark() {
    spare_events_.push_back(marks_.front());
    marks_.pop_front();
    ++reached_;
  }

  // REQUIRES: the work before `mark` is complete.
  void check_flags(Mark mark) {
    const volatile device::Status& flags = *flags_;
    if (!status_ || (flags.rejected == 0 && flags.non_finite == 0)) {
      while (!deferred_.empty() && deferred_.front().mark <= mark) deferred_.pop_front();
      return;
    }
    if (deferred_.empty()) return;  // called by a diagnosis below
    for (const Deferred& call : std::exchange(deferred_, {}))
      if (status_) status_ = call.diagnose();
    if (status_)
      status_ = fail(Errc::diverged, "a value became NaN, infinite or too large during the exchange");
  }

  void record(Status status, const char* action) {
    if (status != kSuccess && status_) status_ = context_.check(status, action, Errc::internal);
  }

  const PrimaryContext context_;
  const Api& api_ = context_.api();
  std::recursive_mutex mutex_;
  const KernelTable* kernels_ = nullptr;
  StreamHandle stream_ = nullptr;
  bool is_borrowed_ = false;               // see CudaStreamOptions::shared
  EventHandle mark_ = nullptr;             // for order()
  EventHandle diverted_ = nullptr;         // the end of the last divert()
  std::optional<StreamHandle> diversion_;  // set during divert()
  EventHandle begin_ = nullptr, end_ = nullptr;
  std::optional<MemoryPool> pool_;
  std::span<std::byte> scratch_[kSlots];
  bool busy_ = false;     // work was enqueued since the stream was last idle
  bool shared_ = false;   // call() has exposed the stream, so other code may enqueue work at any time
  bool follows_ = false;  // that work includes a wait for another stream
  Mark reached_ = 0;
  std::deque<EventHandle> marks_;  // the events of the marks after `reached_`
  std::vector<EventHandle> spare_events_;
  device::Status* flags_ = nullptr;  // in pinned memory
  std::deque<Deferred> deferred_;    // the calls that may still set them
  std::map<std::string, const std::byte*> constants_;
  std::span<std::byte> constant_space_;
  std::byte* staging_ = nullptr;
  std::size_t staging_size_ = std::size_t{1} << 20;
  std::size_t staged_ = 0;  // bytes of staging_ in use
  std::vector<Download> downloads_;
  Result<> status_;  // the first error
};

}  // namespace
}  // namespace cuda

Result<std::vector<CudaDevice>> cuda_devices() {
  GOSSAMER_TRY(cuda::check_build());
  GOSSAMER_TRY_ASSIGN(const cuda::Api api, cuda::load_driver());
  std::vector<CudaDevice> devices;
  for (int index = 0; index < api.devices; ++index) {
    CudaDevice& device = devices.emplace_back();
    cuda::DeviceHandle handle = 0;
    char name[256] = {};
    for (const cuda::Status status :
         {api.cuDeviceGet(&handle, index), api.cuDeviceGetName(name, sizeof name - 1, handle),
          api.cuDeviceTotalMem_v2(&device.memory, handle),
          api.cuDeviceGetAttribute(&device.major, cuda::kCapabilityMajor, handle),
          api.cuDeviceGetAttribute(&device.minor, cuda::kCapabilityMinor, handle)})
      if (status != cuda::kSuccess)
        return fail(Errc::unsupported,
                    "cannot query CUDA device " + std::to_string(index) + ": " + api.describe(status));
    device.name = name;
  }
  return devices;
}

Result<std::unique_ptr<DeviceStream>> make_cuda_stream(int device, const CudaStreamOptions& options) {
  GOSSAMER_TRY(cuda::check_build());
  GOSSAMER_TRY_ASSIGN(const auto context, cuda::PrimaryContext::open(device, options.driver));
  auto stream = std::make_unique<cuda::CudaStream>(context);
  GOSSAMER_TRY(stream->open(options));
  return stream;
}

}  // namespace gossamer
