// Intra-node collectives over shared memory. Each process has an area that the others read. Each sum is
// computed by one process in rank order, so the results are bitwise identical everywhere.
#include <atomic>
#include <thread>

#include "base/relax.h"
#include "kernels/vector.h"
#include "runtime/node/node_group.h"
#include "transports/common/shared_memory.h"

namespace gossamer {
namespace {

constexpr std::size_t kFloats = 1 << 18;  // capacity of an area

struct Area {
  alignas(64) std::atomic<std::uint64_t> reached;  // number of barriers reached
  alignas(64) float own[kFloats];
  float means[kFloats];
};

class HostGroup final : public NodeGroup {
 public:
  explicit HostGroup(NodeMembers& members) : members_(members) {}

  Result<> start() {
    GOSSAMER_TRY_ASSIGN(memory_, SharedMemory::create(sizeof(Area)));
    GOSSAMER_TRY_ASSIGN(areas_, members_.open_all(memory_));
    return {};
  }

  Result<> average(std::span<float> vector, void*) override {
    return for_each_chunk(vector, [&](std::span<float> chunk) -> Result<> {
      std::copy(chunk.begin(), chunk.end(), area(rank()).own);
      GOSSAMER_TRY(barrier());
      // Each member computes the mean of its slice.
      const std::span<float> local_slice =
          slice_of(std::span(area(rank()).means, chunk.size()), rank(), size());
      const std::size_t begin = static_cast<std::size_t>(local_slice.data() - area(rank()).means);
      std::copy_n(area(0).own + begin, local_slice.size(), local_slice.data());
      for (std::size_t other = 1; other < size(); ++other)
        axpy(1, {area(other).own + begin, local_slice.size()}, local_slice);
      scale(1 / static_cast<float>(size()), local_slice);
      GOSSAMER_TRY(barrier());
      for (std::size_t other = 0; other < size(); ++other) {
        const auto remote_slice =
            slice_of(std::span<const float>(area(other).means, chunk.size()), other, size());
        std::copy(remote_slice.begin(), remote_slice.end(),
                  chunk.begin() + (remote_slice.data() - area(other).means));
      }
      return {};
    });
  }

  Result<> gather(std::span<float> vector, void*) override {
    const std::size_t longest = slice_size(vector.size(), size());
    for (std::size_t at = 0; at < longest; at += kFloats) {
      const auto chunk_of = [&](std::size_t other) {
        const std::span<float> slice = slice_of(vector, other, size());
        const std::size_t begin = std::min(at, slice.size());
        return slice.subspan(begin, std::min(kFloats, slice.size() - begin));
      };
      const std::span<float> local_slice = chunk_of(rank());
      std::copy(local_slice.begin(), local_slice.end(), area(rank()).own);
      GOSSAMER_TRY(barrier());
      for (std::size_t other = 0; other < size(); ++other)
        if (other != rank()) std::copy_n(area(other).own, chunk_of(other).size(), chunk_of(other).data());
      GOSSAMER_TRY(barrier());
    }
    return {};
  }

  Result<> share(std::span<float> vector, void*) override {
    return for_each_chunk(vector, [&](std::span<float> chunk) -> Result<> {
      if (rank() == 0) std::copy(chunk.begin(), chunk.end(), area(0).own);
      GOSSAMER_TRY(barrier());
      if (rank() != 0) std::copy_n(area(0).own, chunk.size(), chunk.data());
      return barrier();
    });
  }

  Result<> check() override { return {}; }

 private:
  std::size_t rank() const { return members_.rank(); }
  std::size_t size() const { return members_.size(); }
  Area& area(std::size_t rank) const { return *reinterpret_cast<Area*>(areas_[rank].bytes().data()); }

  template <class Work>
  static Result<> for_each_chunk(std::span<float> vector, const Work& work) {
    for (std::size_t at = 0; at < vector.size(); at += kFloats)
      GOSSAMER_TRY(work(vector.subspan(at, std::min(kFloats, vector.size() - at))));
    return {};
  }

  // Blocks until all processes have reached the same barrier.
  Result<> barrier() {
    constexpr int kSpins = 2000;
    constexpr int kYields = 100;
    area(rank()).reached.store(++reached_, std::memory_order_release);
    for (std::size_t other = 0; other < size(); ++other)
      for (int tries = 0; area(other).reached.load(std::memory_order_acquire) < reached_; ++tries) {
        if (tries < kSpins) {
          cpu_relax();
        } else if (tries < kSpins + kYields) {
          std::this_thread::yield();
        } else {
          GOSSAMER_TRY(members_.check_alive());
          std::this_thread::sleep_for(std::chrono::microseconds(100));
        }
      }
    return {};
  }

  NodeMembers& members_;
  SharedMemory memory_;
  std::vector<SharedMemory> areas_;  // by rank
  std::uint64_t reached_ = 0;
};

}  // namespace

std::size_t slice_size(std::size_t vector, std::size_t members) {
  constexpr std::size_t kLine = 256;
  const std::size_t each = (vector + members - 1) / members;
  const std::size_t aligned = (each + kLine - 1) / kLine * kLine;
  return (members - 1) * aligned < vector ? aligned : each;
}

Result<std::unique_ptr<NodeGroup>> make_host_group(NodeMembers& members) {
  auto group = std::make_unique<HostGroup>(members);
  GOSSAMER_TRY(group->start());
  return group;
}

}  // namespace gossamer
