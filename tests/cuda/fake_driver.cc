// A CUDA 12.4 driver with four emulated GPUs, for Gossamer, UCX's CUDA modules and PyTorch (pytorch/).
//
// - The compiled kernels run in a PTX interpreter (ptx.h), and device memory faults on any other access.
// - Work is deferred until something waits for it, which exposes missing synchronization. Only the default
//   stream is synchronous, so that tests can pass host tensors as device vectors.
// - PyTorch's operators cannot be deferred, so with PyTorch all streams are eager: work runs at once but is
//   reported as complete later, also on the default stream, and a race checker (fake_timeline.h) finds
//   missing synchronization.
// - Calls fail without a current context, and modules fail to load if their PTX version is too new.
// - Contexts, allocations, copies and synchronizations are counted, and so are the calls that would break the
//   capture of a CUDA graph.
// - An event holds the time at which its stream has reached it. On eager streams, only the kernels of
//   fake_cuda_occupy() take time.
#include "tests/cuda/fake_driver.h"

#include <cxxabi.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <ctime>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "base/cuda_driver.h"
#include "tests/cuda/fake_eager.h"
#include "tests/cuda/fake_memory.h"
#include "tests/cuda/fake_timeline.h"
#include "tests/cuda/ptx.h"

namespace gossamer::testing::fake_cuda {

using cuda::kSuccess;
using cuda::Status;

struct Gpu {  // also serves as its primary context
  std::size_t bytes_in_use = 0;
};

struct WorkQueue;

struct Marker {
  WorkQueue* stream = nullptr;
  std::uint64_t position = 0;
};

// Once a poll has found a collective complete, PyTorch's Work::wait() no longer makes the stream wait, and
// the race checker would miss that call. Unless the host has awaited the collective, this many queries of its
// event therefore fail. Only a loop that needs the completion gets past them.
constexpr int kQueriesPerCollective = 200;

using Timestamp = std::chrono::steady_clock::time_point;

struct Event {
  Gpu* gpu = nullptr;
  bool is_blocking = false;
  Marker marker;
  Clock clock;  // replaces the marker's position if streams are eager
  bool queried = false;
  int failing_queries = 0;  // see kQueriesPerCollective
  bool is_timed = false;
  std::shared_ptr<Timestamp> time;  // of the last record, if the event is timed
};

struct WorkQueue {  // a stream
  struct Item {
    std::function<void()> run;
    Marker dependency;
    std::function<bool()> can_start;  // optional
  };
  Gpu* gpu = nullptr;
  std::deque<Item> pending;
  std::uint64_t enqueued = 0;
  bool high_priority = false;
  Clock queried;                    // the eager work that the last query has found
  bool has_new_collective = false;  // the next event marks its end
};

struct LoadedKernel {
  Gpu* gpu;
  const char* module;
  std::string name;
  std::optional<ptx::Kernel> code;  // parsed by the first launch
  std::uint64_t launches = 0;
};

namespace {

constexpr Status kInvalidValue = 1, kInvalidContext = 201, kNoBinaryForGpu = 209, kUnsupportedPtx = 222,
                 kInvalidHandle = 400, kNotFound = 500, kLaunchFailed = 719, kNotSupported = 801;
constexpr int kGlobalCapture = 0;  // the only mode in which the captures of other threads restrict a thread
constexpr int kGpus = 4;
constexpr std::size_t kGpuMemory = std::size_t{1} << 30;
constexpr int kFirstBus = 0x1b;

// Returns the index that a GPU has without CUDA_VISIBLE_DEVICES.
int physical_index(int device) {
  const char* entry = std::getenv("CUDA_VISIBLE_DEVICES");
  for (int skipped = 0; entry != nullptr && skipped < device; ++skipped) {
    entry = std::strchr(entry, ',');
    if (entry != nullptr) ++entry;
  }
  return entry != nullptr ? std::atoi(entry) : device;
}

struct OperationTotals {
  std::uint64_t count = 0, bytes_read = 0, bytes_written = 0;
  std::uint64_t instructions = 0;  // of Gossamer's kernels; see ptx::Kernel::run()
};

struct DriverState {
  std::recursive_mutex mutex;
  std::condition_variable_any resumed;
  Gpu gpus[kGpus];
  AddressSpace memory;
  std::deque<WorkQueue> streams;  // never freed, because events refer to them
  std::deque<LoadedKernel> kernels;
  Counters counters;
  int copies_until_failure = -1;
  Status event_status = kSuccess;  // replaces the result of every query if it is not kSuccess
  bool only_counts = false;
  int running = 0;  // nesting depth of run_until()
  Marker stall;     // its stream does not advance beyond it
  bool eager = false;
  Timeline timeline;  // of eager streams, the first of which are the GPUs' default streams
  std::map<std::string, OperationTotals> operations;  // on eager streams, by name
};

// The driver is still called during static destruction, so its state has no destructors.
DriverState& state = *new DriverState;
thread_local Gpu* context_stack[32];
thread_local std::size_t context_depth = 0;
thread_local std::uint64_t thread_synchronizations = 0;
thread_local int capture_mode = kGlobalCapture;
thread_local bool in_pytorch = false;
thread_local bool releases_at_once = false;  // no event was queried since fake_cuda_begin_release()
thread_local int emulation_depth = 0;
thread_local double emulation_seconds = 0;

double thread_cpu_seconds() {
  timespec now{};
  ::clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

// Returns Caller::thread. PyTorch names its threads before they use CUDA.
int identify_thread() {
  char buffer[16] = {};
  ::pthread_getname_np(::pthread_self(), buffer, sizeof buffer);
  const std::string_view name = buffer;
  const auto id = static_cast<int>(::syscall(SYS_gettid));
  if (id == ::getpid() || name.starts_with("pt_autograd")) return Caller::kMainThread;
  return name.starts_with("pt_nccl") ? Caller::kWatchdog : id;
}

Caller caller() {
  thread_local const int thread = identify_thread();
  return {thread, in_pytorch};
}

Gpu* current() { return context_depth > 0 ? context_stack[context_depth - 1] : nullptr; }
int index_of(const Gpu* gpu) { return static_cast<int>(gpu - state.gpus); }

#define GOSSAMER_REQUIRE_CONTEXT()         \
  const std::lock_guard lock(state.mutex); \
  if (current() == nullptr) return ++state.counters.calls_without_context, kInvalidContext

template <class T, class Value>
Status store(T* to, Value value) {
  if (to != nullptr) *to = static_cast<T>(value);
  return kSuccess;
}

// Returns the stream that a handle of an eager stream denotes. 0, 1 and 2 are the default stream.
WorkQueue* resolve(void* handle) {
  if (reinterpret_cast<std::uintptr_t>(handle) > 2) return static_cast<WorkQueue*>(handle);
  GOSSAMER_CHECK(current() != nullptr, "the default stream is used without a context");
  return &state.streams[static_cast<std::size_t>(index_of(current()))];
}

Clock& clock_of(void* stream) { return state.timeline.clock(resolve(stream)); }

// Adds an operation to an eager stream. Only its accesses to device memory are checked.
void record(void* stream, const char* name, std::vector<ptx::Access> accesses, Caller by = caller()) {
  std::erase_if(accesses, [](const ptx::Access& access) {
    return !state.memory.find_on_device(reinterpret_cast<const void*>(access.begin));
  });
  std::ranges::sort(accesses, {}, [](const ptx::Access& a) { return std::pair(a.write, a.begin); });
  std::vector<ptx::Access> merged;
  for (const ptx::Access& access : accesses) ptx::append(merged, access);
  OperationTotals& totals = state.operations[name];
  ++totals.count;
  for (const ptx::Access& access : merged)
    (access.write ? totals.bytes_written : totals.bytes_read) += access.end - access.begin;
  state.timeline.add(by, resolve(stream), name, merged);
}

// PyTorch itself keeps NCCL's watchdog from disturbing a capture.
bool is_background_thread() {
  const int thread = caller().thread;
  return thread != Caller::kMainThread && thread != Caller::kWatchdog;
}

// Call in the functions that the default capture mode forbids while any thread captures a graph.
void count_capture_hazard() {
  state.counters.capture_hazards += capture_mode == kGlobalCapture && is_background_thread();
}

// A real kernel does not finish at once, so the first query of new work fails.
Status query(const Clock& work, bool first) {
  if (first && !state.timeline.was_seen(caller(), work)) return cuda::kNotReady;
  return state.timeline.observe(caller(), work, Observation::query) ? kSuccess : cuda::kNotReady;
}

Marker end_of(WorkQueue* stream) { return {stream, stream ? stream->enqueued : 0}; }

bool is_reached(Marker marker) {
  return !marker.stream || marker.stream->enqueued - marker.stream->pending.size() >= marker.position;
}

void run_until(Marker marker) {
  ++state.running;
  while (!is_reached(marker)) {
    if (marker.stream == state.stall.stream && is_reached(state.stall)) break;
    WorkQueue::Item& next = marker.stream->pending.front();
    // Other threads may advance the stream during these waits, which invalidates `next`.
    if (const Marker dependency = next.dependency; !is_reached(dependency)) {
      run_until(dependency);
      if (!is_reached(dependency)) break;
      continue;
    }
    if (next.can_start && !next.can_start()) {
      // Device memory must fault meanwhile, as it does outside this function.
      const int depth = std::exchange(state.running, 0);
      state.memory.set_accessible(false);
      state.mutex.unlock();
      ::usleep(20);
      state.mutex.lock();
      state.running = depth;
      continue;
    }
    const auto work = std::move(next.run);
    marker.stream->pending.pop_front();
    work();
  }
  if (--state.running == 0) state.memory.set_accessible(false);
}

Status submit(WorkQueue* stream, std::function<void()> work, Marker dependency = {},
              std::function<bool()> can_start = {}) {
  WorkQueue immediate;
  WorkQueue& queue = stream ? *stream : immediate;
  queue.pending.push_back({std::move(work), dependency, std::move(can_start)});
  ++queue.enqueued;
  run_until(end_of(&immediate));
  return kSuccess;
}

Status query(Marker marker) {
  run_until(marker);
  return is_reached(marker) ? kSuccess : cuda::kNotReady;
}

// Notes when a stream reaches a timed event that has just been recorded on it.
void stamp(Event& event, WorkQueue* stream) {
  event.time = std::make_shared<Timestamp>(std::max(std::chrono::steady_clock::now(), event.clock.end));
  if (!state.eager) submit(stream, [time = event.time] { *time = std::chrono::steady_clock::now(); });
}

// Unlike a query, this neither runs deferred work nor orders any, so timing cannot hide a race.
bool has_time(const Event& event) {
  if (!state.eager) return is_reached(event.marker);
  return !state.timeline.is_stalled(event.clock) && *event.time <= std::chrono::steady_clock::now();
}

void count_synchronization() {
  count_capture_hazard();
  ++state.counters.synchronizations;
  ++thread_synchronizations;
}

// REQUIRES: `lock` is the thread's only lock on the driver.
Status wait_for(std::unique_lock<std::recursive_mutex>& lock, Clock work) {
  count_synchronization();
  ++state.counters.stalled_threads;
  while (!state.timeline.observe(caller(), work, Observation::wait)) {
    if (state.timeline.is_stalled(work))
      state.resumed.wait(lock);
    else
      state.resumed.wait_until(lock, work.end);
  }
  --state.counters.stalled_threads;
  return kSuccess;
}

// The same for deferred work.
Status wait_for(std::unique_lock<std::recursive_mutex>& lock, Marker marker) {
  count_synchronization();
  ++state.counters.stalled_threads;
  state.resumed.wait(lock, [marker] { return query(marker) == kSuccess; });
  --state.counters.stalled_threads;
  return kSuccess;
}

Status wait_for_gpu() {
  std::unique_lock lock(state.mutex);
  Clock work;
  for (WorkQueue& stream : state.streams)
    if (stream.gpu == current()) work.join(clock_of(&stream));
  return wait_for(lock, work);
}

std::string readable_name(const LoadedKernel& kernel) {
  const std::unique_ptr<char, void (*)(void*)> name(
      abi::__cxa_demangle(kernel.name.c_str(), nullptr, nullptr, nullptr), std::free);
  return name ? name.get() : kernel.name;
}

// A fault ends the process, because a test might otherwise take it for an error that it expects.
template <class Work>
void interpret(const LoadedKernel& kernel, Work work) {
  try {
    work();
  } catch (const std::exception& error) {
    std::fprintf(stderr, "in the kernel %s: %s\n", readable_name(kernel).c_str(), error.what());
    std::abort();
  }
}

}  // namespace

extern "C" {

// --- Test hooks.

void fake_cuda_counters(Counters* counters) {
  const std::lock_guard lock(state.mutex);
  *counters = state.counters;
  for (const Gpu& gpu : state.gpus) counters->bytes_in_use += gpu.bytes_in_use;
  counters->thread_synchronizations = thread_synchronizations;
  counters->context_depth = context_depth;
}
void fake_cuda_fail_after(int copies) {
  const std::lock_guard lock(state.mutex);
  state.copies_until_failure = copies;
}
void fake_cuda_set_event_status(int status) {
  const std::lock_guard lock(state.mutex);
  state.event_status = status;
}
void fake_cuda_only_count() {
  const std::lock_guard lock(state.mutex);
  state.only_counts = true;
}
void fake_cuda_set_stalled(void* stream) {
  const std::lock_guard lock(state.mutex);
  if (state.eager)
    state.timeline.stall(stream ? resolve(stream) : nullptr);
  else
    state.stall = end_of(static_cast<WorkQueue*>(stream));
  state.resumed.notify_all();
}
bool fake_cuda_owns(const void* data, std::size_t size) {
  const std::lock_guard lock(state.mutex);
  return state.memory.find_on_device(data) && state.memory.translate(data, size);
}
void fake_cuda_unlaunched_kernels(std::vector<std::string>* names) {
  const std::lock_guard lock(state.mutex);
  for (const LoadedKernel& kernel : state.kernels)
    if (!kernel.code) names->push_back(readable_name(kernel));
}
void fake_cuda_enqueue(void* stream, std::function<void()> kernel, std::function<bool()> can_start) {
  const std::lock_guard lock(state.mutex);
  const auto work = [kernel = std::move(kernel)] {
    state.memory.set_accessible(true);
    kernel();
  };
  submit(static_cast<WorkQueue*>(stream), work, {}, std::move(can_start));
}

void fake_cuda_run_eagerly() {
  const std::lock_guard lock(state.mutex);
  state.eager = true;
  for (Gpu& gpu : state.gpus) state.streams.push_back({&gpu});
}
std::byte* fake_cuda_bytes(const void* address) {
  const std::lock_guard lock(state.mutex);
  return state.memory.translate(address, 0);
}
int fake_cuda_location(const void* address) {
  const std::lock_guard lock(state.mutex);
  const Allocation* const allocation = state.memory.find(address);
  return !allocation ? kPageable : allocation->shadow ? allocation->device : kPinned;
}
void fake_cuda_record(void* stream, const char* name, const std::vector<ptx::Access>& accesses) {
  const std::lock_guard lock(state.mutex);
  if (current() == nullptr) {  // the runtime launches such a thread's kernels on GPU 0
    state.counters.contexts |= 1;
    context_stack[context_depth++] = &state.gpus[0];
  }
  record(stream, name, accesses, {.thread = caller().thread, .is_pytorch = true});
  resolve(stream)->has_new_collective = std::string_view(name).starts_with("nccl");
}
void fake_cuda_set_in_pytorch(bool is_inside) { in_pytorch = is_inside; }
void fake_cuda_begin_release() { releases_at_once = true; }
void fake_cuda_end_release(const ptx::Access& block) {
  const std::lock_guard lock(state.mutex);
  state.timeline.release(caller(), block, !releases_at_once);
}
void fake_cuda_occupy(void* stream, double seconds) {
  const std::lock_guard lock(state.mutex);
  record(stream, "a long kernel", {});
  auto& end = clock_of(stream).end;
  end = std::max(end, std::chrono::steady_clock::now()) +
        std::chrono::ceil<std::chrono::nanoseconds>(std::chrono::duration<double>(seconds));
}
double fake_cuda_host_seconds() { return thread_cpu_seconds() - emulation_seconds; }
void fake_cuda_begin_emulation() {
  if (emulation_depth++ == 0) emulation_seconds -= thread_cpu_seconds();
}
void fake_cuda_end_emulation() {
  if (--emulation_depth == 0) emulation_seconds += thread_cpu_seconds();
}
void fake_cuda_launches(void (*report)(const char*, std::uint64_t)) {
  std::map<std::string, std::uint64_t> launches;
  {
    const std::lock_guard lock(state.mutex);
    for (const LoadedKernel& kernel : state.kernels) launches[readable_name(kernel)] += kernel.launches;
  }
  for (const auto& [name, count] : launches) report(name.c_str(), count);
}
// Reports each kind of operation on eager streams: its count, the bytes of device memory read and written,
// and the instructions.
void fake_cuda_operations(void (*report)(const char*, std::uint64_t, std::uint64_t, std::uint64_t,
                                         std::uint64_t)) {
  std::unique_lock lock(state.mutex);
  const auto operations = state.operations;
  lock.unlock();
  for (const auto& [name, totals] : operations)
    report(name.c_str(), totals.count, totals.bytes_read, totals.bytes_written, totals.instructions);
}

// --- Devices.

Status cuInit(unsigned) { return kSuccess; }
Status cuDriverGetVersion(int* version) { return store(version, 12040); }
Status cuGetErrorString(Status error, const char** text) {
  switch (error) {
    case cuda::kOutOfMemory: return store(text, "out of memory");
    case kInvalidContext: return store(text, "invalid device context");
    case kUnsupportedPtx: return store(text, "unsupported PTX version");
    case kLaunchFailed: return store(text, "unspecified launch failure");
    case kNotSupported: return store(text, "operation not supported");
    default: return store(text, "invalid argument");
  }
}
Status cuDeviceGetCount(int* count) {
  const char* const visible = std::getenv("CUDA_VISIBLE_DEVICES");
  return store(
      count, visible ? std::min<long>(kGpus, 1 + std::ranges::count(std::string_view(visible), ',')) : kGpus);
}
Status cuDeviceGet(int* device, int index) { return index < kGpus ? store(device, index) : kInvalidValue; }
Status cuDeviceGetName(char* name, int size, int) {
  std::snprintf(name, static_cast<std::size_t>(size), "Fake GPU");
  return kSuccess;
}
// With FAKE_CUDA_MIG, all devices are slices of one card.
Status cuDeviceGetPCIBusId(char* id, int size, int device) {
  const int card = std::getenv("FAKE_CUDA_MIG") ? 0 : physical_index(device);
  std::snprintf(id, static_cast<std::size_t>(size), "0000:%02X:00.0", kFirstBus + card);
  return kSuccess;
}
// As in a real cluster, all hosts have the same PCI addresses, but different UUIDs.
Status cuDeviceGetUuid(char* uuid, int device) {
  char host[256] = {};
  ::gethostname(host, sizeof host - 1);
  const std::size_t host_hash = std::hash<std::string_view>()(host);
  std::fill_n(uuid, 16, static_cast<char>('a' + physical_index(device)));
  std::copy_n(reinterpret_cast<const char*>(&host_hash), sizeof host_hash, uuid);
  return kSuccess;
}
Status cuDeviceGetUuid_v2(char* uuid, int device) { return cuDeviceGetUuid(uuid, device); }
Status cuDeviceTotalMem_v2(std::size_t* size, int) { return store(size, kGpuMemory); }
// All other attributes are 0, so RDMA writes need a flush.
Status cuDeviceGetAttribute(int* value, int attribute, int device) {
  constexpr int kPciBus = 33, kFlushOptions = 117;
  if (attribute == kFlushOptions) return store(value, std::getenv("FAKE_CUDA_CANNOT_FLUSH") ? 0 : 1);
  if (attribute == kPciBus) return store(value, kFirstBus + physical_index(device));
  return store(value, attribute == cuda::kCapabilityMajor ? 9 : 0);
}

// --- Contexts.

Status cuDevicePrimaryCtxRetain(Gpu** context, int device) {
  const std::lock_guard lock(state.mutex);
  state.counters.contexts |= 1u << device;
  return store(context, &state.gpus[device]);
}
Status cuDevicePrimaryCtxRelease_v2(int) { return kSuccess; }
Status cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  const std::lock_guard lock(state.mutex);
  *flags = 0;
  return store(active, (state.counters.contexts & 1u << device) != 0);
}
Status cuCtxPushCurrent_v2(Gpu* context) {
  if (context == nullptr || context_depth == std::size(context_stack)) return kInvalidContext;
  return store(&context_stack[context_depth++], context);
}
Status cuCtxPopCurrent_v2(Gpu** context) {
  return context_depth > 0 ? store(context, context_stack[--context_depth]) : kInvalidContext;
}
Status cuCtxSetCurrent(Gpu* context) {
  if (context_depth > 0) --context_depth;
  return context ? cuCtxPushCurrent_v2(context) : kSuccess;
}
Status cuCtxGetCurrent(Gpu** context) { return store(context, current()); }
Status cuCtxGetDevice(int* device) {
  GOSSAMER_REQUIRE_CONTEXT();
  return store(device, index_of(current()));
}
Status cuCtxGetId(Gpu* context, std::uint64_t* id) {
  if (context == nullptr) context = current();
  return context ? store(id, 1 + index_of(context)) : kInvalidContext;
}
Status cuCtxGetApiVersion(Gpu* context, unsigned* version) {
  return context || current() ? store(version, 3020) : kInvalidContext;
}
Status cuCtxSynchronize() {
  // It waits for a capturing stream too, so the other capture modes do not help.
  if (const std::lock_guard lock(state.mutex); capture_mode != kGlobalCapture)
    state.counters.capture_hazards += is_background_thread();
  if (state.eager && current()) return wait_for_gpu();
  GOSSAMER_REQUIRE_CONTEXT();
  count_synchronization();
  for (std::size_t i = 0; i < state.streams.size(); ++i)  // another thread may add a stream meanwhile
    if (state.streams[i].gpu == current()) run_until(end_of(&state.streams[i]));
  return kSuccess;
}

// --- Streams and events.

Status cuStreamCreate(WorkQueue** stream, unsigned flags) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (flags != cuda::kStreamNonBlocking) return kNotSupported;
  return store(stream, &state.streams.emplace_back(WorkQueue{current()}));
}
Status cuStreamCreateWithPriority(WorkQueue** stream, unsigned flags, int priority) {
  const Status status = cuStreamCreate(stream, flags);
  if (status == kSuccess) (*stream)->high_priority = priority < 0;
  return status;
}
Status cuStreamQuery(WorkQueue* stream) {
  const std::lock_guard lock(state.mutex);
  count_capture_hazard();
  if (!state.eager) return query(end_of(stream));
  const Clock& work = clock_of(stream);
  return query(work, std::exchange(resolve(stream)->queried, work).ticks != work.ticks);
}
Status cuStreamDestroy_v2(WorkQueue* stream) {
  const std::lock_guard lock(state.mutex);
  return state.eager ? kSuccess : query(end_of(stream));
}
Status cuStreamSynchronize(WorkQueue* stream) {
  std::unique_lock lock(state.mutex);
  if (state.eager) stream = resolve(stream);
  state.counters.session_synchronizations += stream && stream->high_priority;
  ++state.counters.spinning_waits;
  return state.eager ? wait_for(lock, clock_of(stream)) : wait_for(lock, end_of(stream));
}
Status cuStreamWaitEvent(WorkQueue* stream, Event* event, unsigned) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (state.eager) {
    state.timeline.enqueue(caller(), resolve(stream)).join(event->clock);
    return kSuccess;
  }
  return submit(
      stream, [] {}, event->marker);
}
Status cuStreamAddCallback(WorkQueue* stream, void (*callback)(WorkQueue*, Status, void*), void* data,
                           unsigned) {
  callback(stream, cuStreamQuery(stream), data);
  return kSuccess;
}
Status cuThreadExchangeStreamCaptureMode(int* mode) {
  return store(mode, std::exchange(capture_mode, *mode));
}
Status cuEventCreate(Event** event, unsigned flags) {
  GOSSAMER_REQUIRE_CONTEXT();
  return store(event, new Event{.gpu = current(),
                                .is_blocking = (flags & cuda::kEventBlockingSync) != 0,
                                .is_timed = (flags & cuda::kEventDisableTiming) == 0});
}
Status cuEventDestroy_v2(Event* event) {
  delete event;
  return kSuccess;
}
Status cuEventRecord(Event* event, WorkQueue* stream) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (state.eager) {
    stream = resolve(stream);
    if (stream->gpu != event->gpu) return kInvalidHandle;
    event->clock = state.timeline.enqueue(caller(), stream);
    event->failing_queries = std::exchange(stream->has_new_collective, false) ? kQueriesPerCollective : 0;
  }
  if (event->is_timed) stamp(*event, stream);
  event->marker = end_of(stream);
  event->queried = false;
  return kSuccess;
}
Status cuEventQuery(Event* event) {
  const std::lock_guard lock(state.mutex);
  if (state.event_status != kSuccess) return state.event_status;
  count_capture_hazard();
  releases_at_once = false;
  const bool first = !std::exchange(event->queried, true);
  if (event->failing_queries > 0 && !state.timeline.was_awaited(event->clock)) {
    --event->failing_queries;
    return cuda::kNotReady;
  }
  if (state.eager) return query(event->clock, first);
  // A real kernel does not finish at once, so a session has to come back.
  if (first && !is_reached(event->marker) && event->marker.stream->high_priority) return cuda::kNotReady;
  return query(event->marker);
}
Status cuEventSynchronize(Event* event) {
  std::unique_lock lock(state.mutex);
  const WorkQueue* const stream = event->marker.stream;
  state.counters.session_synchronizations += stream && stream->high_priority;
  state.counters.spinning_waits += !event->is_blocking;
  return state.eager ? wait_for(lock, event->clock) : wait_for(lock, event->marker);
}
Status cuEventElapsedTime(float* milliseconds, Event* begin, Event* end) {
  const std::lock_guard lock(state.mutex);
  if (!begin->time || !end->time) return kInvalidHandle;
  if (state.event_status != kSuccess) return state.event_status;
  count_capture_hazard();
  if (!has_time(*begin) || !has_time(*end)) return cuda::kNotReady;
  return store(milliseconds, std::chrono::duration<double, std::milli>(*end->time - *begin->time).count());
}
Status cuEventElapsedTime_v2(float* milliseconds, Event* begin, Event* end) {
  return cuEventElapsedTime(milliseconds, begin, end);
}

// --- Kernels.

Status cuModuleLoadData(const char** module, const char* ptx) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (std::strncmp(ptx, "//", 2) != 0) return kNoBinaryForGpu;  // machine code
  const char* const version = std::strstr(ptx, ".version ");
  return version && std::atof(version + std::strlen(".version ")) <= 8.4 ? store(module, ptx)
                                                                         : kUnsupportedPtx;
}
Status cuModuleGetFunction(LoadedKernel** function, const char* module, const char* name) {
  GOSSAMER_REQUIRE_CONTEXT();
  LoadedKernel& kernel = state.kernels.emplace_back();
  kernel.gpu = current();
  kernel.module = module;
  kernel.name = name;
  return store(function, &kernel);
}
Status cuLaunchKernel(LoadedKernel* kernel, unsigned blocks, unsigned, unsigned, unsigned threads, unsigned,
                      unsigned, unsigned, WorkQueue* stream, void** arguments, void**) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (state.eager) stream = resolve(stream);
  if (!kernel || kernel->gpu != current() || (stream && stream->gpu != current())) return kInvalidHandle;
  state.counters.session_launches += stream && stream->high_priority;
  ++kernel->launches;
  if (state.only_counts && state.eager) {
    record(stream, kernel->name.c_str(), {});
    return kSuccess;
  }
  if (state.only_counts) return submit(stream, [] {});
  if (!kernel->code) interpret(*kernel, [&] { kernel->code.emplace(kernel->module, kernel->name); });
  const auto* const argument = static_cast<const std::byte*>(arguments[0]);
  std::vector parameter(argument, argument + kernel->code->parameter_size());
  if (state.eager) {
    const EmulationScope emulation;
    const auto find_region = [](std::uint64_t address) {  // as on a GPU, pageable memory faults
      const bool allocated = state.memory.find(reinterpret_cast<const void*>(address));
      return allocated ? state.memory.region(address) : ptx::Region();
    };
    std::vector<ptx::Access> accesses;
    interpret(*kernel, [&] {
      state.operations[kernel->name].instructions +=
          kernel->code->run(blocks, threads, parameter, find_region, &accesses);
    });
    record(stream, kernel->name.c_str(), std::move(accesses));
    return kSuccess;
  }
  return submit(stream, [=]() mutable {
    const auto find_region = [](std::uint64_t address) { return state.memory.region(address); };
    interpret(*kernel, [&] { kernel->code->run(blocks, threads, parameter, find_region); });
  });
}

// --- Memory.

Status cuMemGetInfo_v2(std::size_t* free, std::size_t* total) {
  GOSSAMER_REQUIRE_CONTEXT();
  *total = kGpuMemory;
  return store(free, kGpuMemory - current()->bytes_in_use);
}
Status cuMemAlloc_v2(void** memory, std::size_t size) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (size == 0) return kInvalidValue;
  if (!state.only_counts && size > kGpuMemory - current()->bytes_in_use) return cuda::kOutOfMemory;
  count_capture_hazard();
  ++state.counters.allocations;
  current()->bytes_in_use += size;
  return store(memory, state.memory.allocate(index_of(current()), size));
}
Status cuMemFree_v2(void* memory) {
  if (state.eager && current()) wait_for_gpu();
  GOSSAMER_REQUIRE_CONTEXT();
  const Allocation* const allocation = state.memory.find_on_device(memory);
  if (!allocation || allocation->base != memory) return kInvalidValue;
  if (state.eager)
    state.timeline.release(caller(), access_to(memory, allocation->size, true), false);
  else
    count_synchronization();
  state.gpus[allocation->device].bytes_in_use -= allocation->size;
  state.memory.remove(memory);
  return kSuccess;
}
Status cuMemHostRegister_v2(void* memory, std::size_t size, unsigned) {
  GOSSAMER_REQUIRE_CONTEXT();
  count_capture_hazard();
  state.memory.pin(memory, size);
  return kSuccess;
}
Status cuMemHostUnregister(void* memory) {
  const std::lock_guard lock(state.mutex);
  state.memory.remove(memory);
  return kSuccess;
}
Status cuMemAllocHost_v2(void** memory, std::size_t size) {
  GOSSAMER_REQUIRE_CONTEXT();
  count_capture_hazard();
  ++state.counters.pinned_allocations;
  return ::posix_memalign(memory, 4096, size) == 0 ? cuMemHostRegister_v2(*memory, size, 0)
                                                   : cuda::kOutOfMemory;
}
Status cuMemFreeHost(void* memory) {
  if (state.eager && current()) wait_for_gpu();
  GOSSAMER_REQUIRE_CONTEXT();
  state.memory.remove(memory);
  std::free(memory);
  return kSuccess;
}
Status cuMemsetD8Async(void* memory, unsigned char value, std::size_t size, WorkQueue* stream) {
  GOSSAMER_REQUIRE_CONTEXT();
  std::byte* const target = state.memory.translate(memory, size);
  if (target == nullptr) return kInvalidValue;
  if (state.eager) record(stream, "a memset", {access_to(memory, size, true)});
  return submit(state.eager ? nullptr : stream, [=] { std::memset(target, value, size); });
}
Status cuMemcpyAsync(void* to, const void* from, std::size_t size, WorkQueue* stream) {
  std::unique_lock lock(state.mutex);
  if (current() == nullptr) return ++state.counters.calls_without_context, kInvalidContext;
  if (state.copies_until_failure == 0) return kLaunchFailed;
  if (state.copies_until_failure > 0) --state.copies_until_failure;
  std::byte* const target = state.memory.translate(to, size);
  std::byte* const source = state.memory.translate(from, size);
  if (target == nullptr || source == nullptr) return kInvalidValue;

  const Allocation* const written = state.memory.find_on_device(to);
  const Allocation* const read = state.memory.find_on_device(from);
  if (!written != !read) {
    ++state.counters.host_copies;
    state.counters.pageable_copies += !state.memory.find(read ? to : from);
    if (read) state.counters.downloaded_bytes += size;
  } else if (read && (read->imported || written->imported)) {
    ++state.counters.ipc_copies;
    state.counters.ipc_bytes += size;
  }
  if (!state.eager) return submit(stream, [=] { std::memmove(target, source, size); });

  record(stream, "a copy", {access_to(from, size, false), access_to(to, size, true)});
  const bool download = read && !written, upload = written && !read;
  if (download && state.memory.find(to)) {
    state.timeline.download(target, {source, size});
    return kSuccess;
  }
  if (upload && state.memory.find(from)) state.timeline.upload({source, size});
  std::memmove(target, source, size);
  return download ? wait_for(lock, clock_of(stream)) : kSuccess;  // a copy to pageable memory blocks
}
Status cuMemcpyDtoDAsync_v2(void* to, const void* from, std::size_t size, WorkQueue* stream) {
  return cuMemcpyAsync(to, from, size, stream);
}
Status cuFlushGPUDirectRDMAWrites(int target, int scope) {
  GOSSAMER_REQUIRE_CONTEXT();
  ++state.counters.flushes;
  return target == cuda::kFlushCurrentContext && scope == cuda::kFlushToOwner ? kSuccess : kInvalidValue;
}

// --- Pointer queries and IPC.

Status cuMemGetAddressRange_v2(void** base, std::size_t* size, void* address) {
  GOSSAMER_REQUIRE_CONTEXT();
  const Allocation* const allocation = state.memory.find_on_device(address);
  if (!allocation) return kNotFound;
  store(base, allocation->base);
  return store(size, allocation->size);
}
Status cuPointerSetAttribute(const void*, int attribute, void* address) {
  return attribute == cuda::kSyncMemops && fake_cuda_owns(address, 1) ? kSuccess : kInvalidValue;
}
// Reports zeros for host memory.
Status cuPointerGetAttributes(unsigned count, const int* attributes, void** values, void* address) {
  enum {
    kContext = 1,
    kType = 2,
    kId = 7,
    kOrdinal = 9,
    kIpcCapable = 10,
    kBase = 11,
    kSize = 12,
    kPool = 17
  };
  constexpr int kDeviceMemory = 2;
  const std::lock_guard lock(state.mutex);
  const Allocation* const found = state.memory.find_on_device(address);
  const Allocation allocation = found ? *found : Allocation();
  for (unsigned i = 0; i < count; ++i) {
    const auto set = [&](auto value) { std::memcpy(values[i], &value, sizeof value); };
    switch (attributes[i]) {
      case kContext: set(found ? &state.gpus[allocation.device] : nullptr); break;
      case kType: set(found ? kDeviceMemory : 0); break;
      case kId: set(allocation.id); break;
      case kOrdinal: set(allocation.device); break;
      case kIpcCapable: set(found ? 1 : 0); break;
      case kBase: set(allocation.base); break;
      case kSize: set(allocation.size); break;
      case kPool: set(std::uintptr_t{0}); break;
      default: set(0);
    }
  }
  return kSuccess;
}
Status cuPointerGetAttribute(void* value, int attribute, void* address) {
  return fake_cuda_owns(address, 1) ? cuPointerGetAttributes(1, &attribute, &value, address) : kInvalidValue;
}
Status cuIpcGetMemHandle(IpcHandle* handle, void* address) {
  GOSSAMER_REQUIRE_CONTEXT();
  Allocation* const allocation = state.memory.find_on_device(address);
  return allocation ? store(handle, state.memory.export_memory(*allocation)) : kInvalidValue;
}
Status cuIpcOpenMemHandle_v2(void** memory, IpcHandle handle, unsigned) {
  GOSSAMER_REQUIRE_CONTEXT();
  if (handle.process == ::getpid()) return kInvalidContext;
  *memory = state.memory.import_memory(index_of(current()), handle);
  return *memory ? kSuccess : kInvalidHandle;
}
Status cuIpcCloseMemHandle(void* memory) { return cuMemHostUnregister(memory); }

// --- Optional features that UCX links against.

Status cuGetProcAddress_v2() { return kNotSupported; }
Status cuMemAddressFree() { return kNotSupported; }
Status cuMemAddressReserve() { return kNotSupported; }
Status cuMemAllocManaged() { return kNotSupported; }
Status cuMemCreate() { return kNotSupported; }
Status cuMemExportToShareableHandle() { return kNotSupported; }
Status cuMemGetAllocationGranularity() { return kNotSupported; }
Status cuMemGetAllocationPropertiesFromHandle() { return kNotSupported; }
Status cuMemImportFromShareableHandle() { return kNotSupported; }
Status cuMemMap() { return kNotSupported; }
Status cuMemPoolDestroy() { return kNotSupported; }
Status cuMemPoolExportPointer() { return kNotSupported; }
Status cuMemPoolExportToShareableHandle() { return kNotSupported; }
Status cuMemPoolImportFromShareableHandle() { return kNotSupported; }
Status cuMemPoolImportPointer() { return kNotSupported; }
Status cuMemPoolSetAccess() { return kNotSupported; }
Status cuMemRangeGetAttribute() { return kNotSupported; }
Status cuMemRelease() { return kNotSupported; }
Status cuMemRetainAllocationHandle() { return kNotSupported; }
Status cuMemSetAccess() { return kNotSupported; }
Status cuMemUnmap() { return kNotSupported; }
Status cuMemcpyHtoD_v2() { return kNotSupported; }

}  // extern "C"

}  // namespace gossamer::testing::fake_cuda
