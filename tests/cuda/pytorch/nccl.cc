// The NCCL collectives of PyTorch's process group, over a mapped file. Emulated hosts each have their own
// /dev/shm, but share /tmp.
//
// They take their place on the stream, but unlike the real ones they also block the calling thread until all
// ranks have called them. tests/runtime/node/fake_nccl.cc models the non-blocking calls of the C++ library.
#include <cuda_runtime_api.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstdio>
#include <cstring>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "tests/cuda/fake_eager.h"

namespace fake = gossamer::testing::fake_cuda;

struct UniqueId {
  char name[128];
};

class Communicator {
 public:
  Communicator(int size, const UniqueId& id, int rank) : size(size), rank(rank) {
    const int file = ::open(id.name, O_CREAT | O_RDWR | O_NOFOLLOW, 0600);
    if (file < 0 || ::ftruncate(file, sizeof(Shared)) != 0) std::abort();
    shared_ =
        static_cast<Shared*>(::mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
    ::close(file);
    barrier();
    ::unlink(id.name);
  }

  // Returns the `count` values of each rank.
  template <class T>
  std::vector<T> gather(const T* values, std::size_t count) {
    std::vector<T> all(count * size);
    for (std::size_t at = 0; at < count; at += kSlotSize / sizeof(T)) {
      const std::size_t bytes = std::min(kSlotSize / sizeof(T), count - at) * sizeof(T);
      std::memcpy(shared_->slots[rank], values + at, bytes);
      barrier();
      for (int other = 0; other < size; ++other)
        std::memcpy(&all[other * count + at], shared_->slots[other], bytes);
      barrier();
    }
    return all;
  }

  const int size, rank;
  std::atomic<bool> aborted = false;

 private:
  static constexpr std::size_t kSlotSize = 1 << 20;
  struct Shared {
    std::atomic<long> arrivals;
    std::byte slots[16][kSlotSize];
  };

  void barrier() {
    ++shared_->arrivals;
    for (expected_ += size; shared_->arrivals < expected_ && !aborted;) ::usleep(300);
  }

  Shared* shared_;
  long expected_ = 0;
};

namespace {

constexpr int kSuccess = 0, kInvalidUsage = 5;
enum Reduction { kNone = -1, kSum, kProduct, kMaximum, kMinimum, kMean };
const char* last_error = "";

int fail(const char* error) {
  last_error = error;
  return kInvalidUsage;
}

struct Bfloat16 {
  explicit Bfloat16(double value) {
    const auto wide = std::bit_cast<std::uint32_t>(static_cast<float>(value));
    bits = static_cast<std::uint16_t>((wide + 0x7fff + (wide >> 16 & 1)) >> 16);
  }
  explicit operator double() const { return std::bit_cast<float>(std::uint32_t{bits} << 16); }
  std::uint16_t bits;
};

// Combines the equal parts of `all` into the first one.
template <class T, class Wide>
void reduce(std::vector<std::byte>& all, int ranks, int reduction) {
  T* const values = reinterpret_cast<T*>(all.data());
  for (std::size_t i = 0, count = all.size() / sizeof(T) / ranks; i < count; ++i) {
    auto total = static_cast<Wide>(values[i]);
    for (int rank = 1; rank < ranks; ++rank) {
      const auto value = static_cast<Wide>(values[rank * count + i]);
      total = reduction == kProduct   ? total * value
              : reduction == kMaximum ? std::max(total, value)
              : reduction == kMinimum ? std::min(total, value)
                                      : total + value;
    }
    values[i] = static_cast<T>(reduction == kMean ? total / ranks : total);
  }
}

struct Type {
  std::size_t size;
  void (*reduce)(std::vector<std::byte>&, int, int);
};
template <class T, class Wide>
constexpr Type kType{sizeof(T), reduce<T, Wide>};
// In the order of ncclDataType_t.
constexpr Type kTypes[] = {kType<std::int8_t, long>,  kType<std::uint8_t, long>,
                           kType<std::int32_t, long>, kType<std::uint32_t, long>,
                           kType<long, long>,         kType<std::uint64_t, std::uint64_t>,
                           kType<_Float16, double>,   kType<float, double>,
                           kType<double, double>,     kType<Bfloat16, double>};

// Gathers `count` elements of each rank, reduces them, and stores `kept` elements from `first` on.
int collective(const char* name, const void* from, std::size_t count, void* to, std::size_t first,
               std::size_t kept, int type, int reduction, Communicator* communicator, void* stream) {
  const std::size_t width = kTypes[type].size;
  const std::size_t call =
      std::hash<std::string>()(name + std::to_string(count * width) + '/' + std::to_string(reduction));
  if (std::ranges::count(communicator->gather(&call, 1), call) != communicator->size)
    return fail("the ranks have called different collectives");
  fake::fake_cuda_record(
      stream, name, {fake::access_to(from, count * width, false), fake::access_to(to, kept * width, true)});
  std::vector<std::byte> all = communicator->gather(fake::fake_cuda_bytes(from), count * width);
  if (reduction != kNone) kTypes[type].reduce(all, communicator->size, reduction);
  std::copy_n(all.data() + first * width, kept * width, fake::fake_cuda_bytes(to));
  return kSuccess;
}

int store(int* to, int value) {
  *to = value;
  return kSuccess;
}

}  // namespace

extern "C" {

int ncclGroupStart() { return kSuccess; }
int ncclGroupEnd() { return kSuccess; }
int ncclCommFinalize() { return kSuccess; }
int ncclCommDestroy() { return kSuccess; }
int ncclCommRegister() { return kSuccess; }
int ncclCommDeregister() { return kSuccess; }
int ncclGetVersion(int* version) { return store(version, 22809); }
const char* ncclGetErrorString(int) { return "invalid usage"; }
const char* ncclGetLastError(Communicator*) { return last_error; }
int ncclCommGetAsyncError(Communicator*, int* error) { return store(error, kSuccess); }
int ncclCommCount(Communicator* communicator, int* size) { return store(size, communicator->size); }
int ncclCommUserRank(Communicator* communicator, int* rank) { return store(rank, communicator->rank); }
int ncclCommAbort(Communicator* communicator) {
  communicator->aborted = true;
  return kSuccess;
}

int ncclGetUniqueId(UniqueId* id) {
  *id = {};
  std::snprintf(id->name, sizeof id->name, "/tmp/fake-nccl-%d-%u", ::getpid(), std::random_device()());
  return kSuccess;
}
int ncclCommInitRank(Communicator** made, int size, UniqueId id, int rank) {
  *made = new Communicator(size, id, rank);
  int device = 0;
  char bus[32];
  char host[256] = {};
  cudaGetDevice(&device);
  cudaDeviceGetPCIBusId(bus, sizeof bus, device);
  ::gethostname(host, sizeof host - 1);
  const char* const host_id = std::getenv("NCCL_HOSTID");
  const std::size_t gpu = std::hash<std::string>()(std::string(host_id ? host_id : host) + bus);
  const std::vector<std::size_t> gpus = (*made)->gather(&gpu, 1);
  return std::set(gpus.begin(), gpus.end()).size() == gpus.size() ? kSuccess : fail("Duplicate GPU detected");
}
int ncclCommInitRankConfig(Communicator** made, int size, UniqueId id, int rank, void*) {
  return ncclCommInitRank(made, size, id, rank);
}
int ncclCommSplit(Communicator* whole, int color, int key, Communicator** part, void*) {
  struct Member {
    int color, key, rank;
    UniqueId id;
  } own{color, key, whole->rank};
  ncclGetUniqueId(&own.id);
  int size = 0, rank = 0;
  for (const Member& member : whole->gather(&own, 1)) {
    if (member.color != color) continue;
    ++size;
    rank += std::pair(member.key, member.rank) < std::pair(key, own.rank);
    own.id = member.id;
  }
  *part = nullptr;
  return color < 0 ? kSuccess : ncclCommInitRank(part, size, own.id, rank);
}

int ncclAllReduce(void* from, void* to, std::size_t count, int type, int reduction, Communicator* group,
                  void* stream) {
  return collective(__func__, from, count, to, 0, count, type, reduction, group, stream);
}
int ncclReduce(void* from, void* to, std::size_t count, int type, int reduction, int root,
               Communicator* group, void* stream) {
  return collective(__func__, from, count, to, 0, root == group->rank ? count : 0, type, reduction, group,
                    stream);
}
int ncclReduceScatter(void* from, void* to, std::size_t count, int type, int reduction, Communicator* group,
                      void* stream) {
  return collective(__func__, from, count * group->size, to, count * group->rank, count, type, reduction,
                    group, stream);
}
int ncclAllGather(void* from, void* to, std::size_t count, int type, Communicator* group, void* stream) {
  return collective(__func__, from, count, to, 0, count * group->size, type, kNone, group, stream);
}
int ncclBroadcast(void* from, void* to, std::size_t count, int type, int root, Communicator* group,
                  void* stream) {
  const bool is_root = root == group->rank;
  return collective(__func__, is_root ? from : to, count, to, count * root, is_root && from == to ? 0 : count,
                    type, kNone, group, stream);
}
int ncclBcast(void* data, std::size_t count, int type, int root, Communicator* group, void* stream) {
  return ncclBroadcast(data, data, count, type, root, group, stream);
}

}  // extern "C"
