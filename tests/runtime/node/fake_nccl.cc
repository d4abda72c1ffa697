// A fake libnccl.so.2 that implements the calls of NodeGroup over shared memory.
//
// An operation runs in stream order and waits for all ranks. Mismatched operations, which would hang or
// corrupt data on a GPU, return an error. Host pointers, concurrent calls and blocking communicators are
// rejected. Like real NCCL, it does not detect a dead rank: the others wait until they abort.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>
#include <thread>
#include <vector>

#include "runtime/node/nccl.h"
#include "tests/cuda/fake_driver.h"

namespace nccl = gossamer::nccl;

#if __has_include(<nccl.h>)
#include <nccl.h>  // compares the declarations in runtime/node/nccl.h with the real ones
static_assert(ncclSuccess == nccl::kSuccess && ncclInProgress == nccl::kInProgress);
static_assert(ncclFloat32 == nccl::kFloat32 && ncclSum == nccl::kSum);
static_assert(sizeof(ncclResult_t) == sizeof(int) && sizeof(ncclDataType_t) == sizeof(int));
static_assert(sizeof(ncclUniqueId) == sizeof(nccl::UniqueId));
static_assert(offsetof(ncclConfig_t, magic) == offsetof(nccl::Config, magic) &&
              offsetof(ncclConfig_t, version) == offsetof(nccl::Config, version) &&
              offsetof(ncclConfig_t, blocking) == offsetof(nccl::Config, blocking) &&
              offsetof(ncclConfig_t, cgaClusterSize) == offsetof(nccl::Config, cluster_size));
// Whether both functions have the same number and sizes of parameters.
template <class... Real, class... Own>
constexpr bool same_signature(ncclResult_t (*)(Real...), int (*)(Own...)) {
  if constexpr (sizeof...(Real) == sizeof...(Own)) return ((sizeof(Real) == sizeof(Own)) && ...);
  return false;
}
namespace gossamer::nccl {
#define COMPARE(name, parameters) \
  static_assert(                  \
      same_signature(static_cast<decltype(&::name)>(nullptr), static_cast<int(*) parameters>(nullptr)));
GOSSAMER_NCCL_FUNCTIONS(COMPARE)
#undef COMPARE
}  // namespace gossamer::nccl
#endif

namespace {

constexpr int kSystemError = 2, kInvalidArgument = 4, kInvalidUsage = 5;
constexpr int kRanksMax = 16;
constexpr std::size_t kChunk = 1 << 12;  // floats per rank and iteration

using gossamer::testing::fake_cuda::fake_cuda_enqueue;
using gossamer::testing::fake_cuda::fake_cuda_owns;

enum Kind : long { kAllReduce, kAllGather, kBroadcast };
struct Call {
  long number, kind, root;
  std::size_t count;
  bool operator==(const Call&) const = default;
};

struct Shared {
  std::atomic<int> here, arrived, sequence;
  std::atomic<long> reached[kRanksMax];  // the number of the latest call that each rank's stream has reached
  Call calls[kRanksMax];
  float data[kRanksMax][kChunk];
};

struct Communicator {
  Shared* all = nullptr;
  std::string name;
  int rank = 0, ranks = 0;
  long calls = 0;
  std::atomic<int> state{nccl::kInProgress}, inside{0};
  std::atomic<bool> aborted{false}, enqueuing{false};

  // Records that this rank has reached a call. Returns whether all have, or this one has aborted.
  bool reach(long number) {
    if (aborted) return true;
    all->reached[rank] = number;
    return std::all_of(all->reached, all->reached + ranks, [number](long other) { return other >= number; });
  }

  // Blocks until all ranks arrive. Returns false if this rank has aborted.
  bool barrier() {
    const int sequence = all->sequence;
    if (++all->arrived == ranks) {
      all->arrived = 0;
      ++all->sequence;
    }
    while (all->sequence == sequence) {
      if (aborted) return false;
      ::usleep(20);
    }
    return true;
  }
};

struct Job {
  Communicator* communicator;
  Call call;
  const float* from;
  float* to;
};

// Emulates the collective's kernel.
void run(const Job* job) {
  Communicator& self = *job->communicator;
  Shared& all = *self.all;
  const Call& call = job->call;
  if (self.aborted) return;
  all.calls[self.rank] = call;
  if (!self.barrier()) return;
  for (int rank = 0; rank < self.ranks; ++rank)
    if (!(all.calls[rank] == call)) self.state = kInvalidUsage;
  if (!self.barrier() || self.state != nccl::kSuccess) return;
  std::vector<float> sum(kChunk);
  for (std::size_t at = 0; at < call.count; at += kChunk) {
    const std::size_t count = std::min(kChunk, call.count - at), size = count * sizeof(float);
    if (call.kind != kBroadcast || call.root == self.rank)
      std::memcpy(all.data[self.rank], job->from + at, size);
    if (!self.barrier()) return;
    if (call.kind == kAllGather) {
      for (int rank = 0; rank < self.ranks; ++rank)
        std::memcpy(job->to + static_cast<std::size_t>(rank) * call.count + at, all.data[rank], size);
    } else if (call.kind == kBroadcast) {
      std::memcpy(job->to + at, all.data[call.root], size);
    } else {
      for (std::size_t i = 0; i < count; ++i) {
        sum[i] = 0;
        for (int rank = 0; rank < self.ranks; ++rank) sum[i] += all.data[rank][i];
      }
      std::memcpy(job->to + at, sum.data(), size);
    }
    if (!self.barrier()) return;
  }
}

int enqueue_call(void* communicator, Kind kind, const void* from, void* to, std::size_t count, int type,
                 int root, void* stream) {
  auto* const self = static_cast<Communicator*>(communicator);
  if (self == nullptr || type != nccl::kFloat32 || root < 0 || root >= self->ranks) return kInvalidArgument;
  if (self->inside.exchange(1) != 0) return kInvalidUsage;  // concurrent call
  const std::size_t size = count * sizeof(float), ranks = static_cast<std::size_t>(self->ranks);
  int result = self->state;
  if (result == nccl::kSuccess &&
      (!fake_cuda_owns(from, size) || !fake_cuda_owns(to, kind == kAllGather ? ranks * size : size)))
    result = kInvalidArgument;
  if (result == nccl::kSuccess) {
    const Job job{
        self, {++self->calls, kind, root, count}, static_cast<const float*>(from), static_cast<float*>(to)};
    const auto kernel = [job] { run(&job); };
    const auto can_start = [job] { return job.communicator->reach(job.call.number); };
    if (stream != nullptr) {
      fake_cuda_enqueue(stream, kernel, can_start);
    } else {  // the fake driver's default stream is synchronous, but this call must not block
      self->enqueuing = true;
      result = nccl::kInProgress;
      std::thread([self, kernel, can_start] {
        fake_cuda_enqueue(nullptr, kernel, can_start);
        self->enqueuing = false;
      }).detach();
    }
  }
  self->inside = 0;
  return result;
}

}  // namespace

// Exports the symbols through asm labels, because nccl.h may declare the same names with other types.
#define FUNCTION(symbol, result, name, parameters)                                                 \
  extern "C" __attribute__((visibility("default"), used)) result name parameters __asm__(#symbol); \
  result name parameters

FUNCTION(ncclGetVersion, int, fake_version, (int* version)) {
  const char* const chosen = std::getenv("FAKE_NCCL_VERSION");
  *version = chosen ? std::atoi(chosen) : 22809;
  return nccl::kSuccess;
}

FUNCTION(ncclGetErrorString, const char*, fake_text, (int status)) {
  static const char* const texts[] = {
      "no error",         "unhandled cuda error", "unhandled system error", "internal error",
      "invalid argument", "invalid usage",        "remote process exited",  "in progress"};
  return status >= 0 && status < 8 ? texts[status] : "unknown result code";
}

FUNCTION(ncclGetUniqueId, int, fake_id, (nccl::UniqueId * id)) {
  static std::atomic<int> made{0};
  std::memset(id, 0, sizeof *id);
  std::snprintf(id->bytes, sizeof id->bytes, "/fake-nccl-%d-%d", ::getpid(), ++made);
  return nccl::kSuccess;
}

FUNCTION(ncclCommInitRankConfig, int, fake_init,
         (void** made, int ranks, nccl::UniqueId id, int rank, nccl::Config* config)) {
  if (config == nullptr || config->magic != 0xcafebeef || config->size < 24 || config->blocking != 0 ||
      rank < 0 || rank >= ranks || ranks > kRanksMax)
    return kInvalidArgument;
  const int file = ::shm_open(id.bytes, O_RDWR | O_CREAT, 0600);
  if (file < 0 || ::ftruncate(file, sizeof(Shared)) != 0) return kSystemError;
  void* const memory = ::mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  ::close(file);
  if (memory == MAP_FAILED) return kSystemError;
  auto* const self = new Communicator;
  self->all = static_cast<Shared*>(memory);
  self->name = id.bytes;
  self->rank = rank;
  self->ranks = ranks;
  ++self->all->here;
  *made = self;
  return nccl::kInProgress;
}

FUNCTION(ncclCommGetAsyncError, int, fake_state, (void* communicator, int* state)) {
  auto* const self = static_cast<Communicator*>(communicator);
  if (self->state == nccl::kInProgress && self->all->here >= self->ranks) {
    self->state = nccl::kSuccess;
    ::shm_unlink(self->name.c_str());
  }
  *state = self->enqueuing ? nccl::kInProgress : self->state.load();
  return nccl::kSuccess;
}

FUNCTION(ncclCommAbort, int, fake_abort, (void* communicator)) {
  auto* const self = static_cast<Communicator*>(communicator);
  self->aborted = true;
  ::shm_unlink(self->name.c_str());
  return nccl::kSuccess;  // leaked, because queued operations may still use it
}

FUNCTION(ncclCommFinalize, int, fake_finalize, (void*)) { return nccl::kSuccess; }

FUNCTION(ncclCommDestroy, int, fake_destroy, (void* communicator)) {
  auto* const self = static_cast<Communicator*>(communicator);
  ::munmap(self->all, sizeof(Shared));
  delete self;
  return nccl::kSuccess;
}

FUNCTION(ncclAllReduce, int, fake_all_reduce,
         (const void* from, void* to, std::size_t count, int type, int op, void* communicator,
          void* stream)) {
  if (op != nccl::kSum) return kInvalidArgument;
  return enqueue_call(communicator, kAllReduce, from, to, count, type, 0, stream);
}

FUNCTION(ncclAllGather, int, fake_all_gather,
         (const void* from, void* to, std::size_t count, int type, void* communicator, void* stream)) {
  return enqueue_call(communicator, kAllGather, from, to, count, type, 0, stream);
}

FUNCTION(ncclBroadcast, int, fake_broadcast,
         (const void* from, void* to, std::size_t count, int type, int root, void* communicator,
          void* stream)) {
  return enqueue_call(communicator, kBroadcast, from, to, count, type, root, stream);
}
