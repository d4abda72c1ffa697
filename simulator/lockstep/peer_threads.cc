#include "simulator/lockstep/peer_threads.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "simulator/preparation.h"

namespace gossamer::sim {
namespace {

// A pass over this many weights takes longer than waking a thread.
constexpr std::size_t kWeightsPerGroup = std::size_t{1} << 16;

Result<> work_on_ranks(std::size_t begin, std::size_t end, const PeerThreads::Work& work) {
  for (auto peer = static_cast<PeerId>(begin); peer < end; ++peer) {
    const Result<> status = unless_out_of_memory([&] { return work(peer); });
    if (!status) return fail(fmt::format("peer {}", peer), status.error());
  }
  return {};
}

}  // namespace

PeerThreads::PeerThreads(std::size_t peers, std::size_t model_size, std::size_t threads)
    : peers_(peers),
      group_size_(std::max<std::size_t>(kWeightsPerGroup / model_size, 1)),
      streams_((peers + group_size_ - 1) / group_size_),
      threads_(std::clamp<std::size_t>(threads, 1, streams_.size())) {
  for (std::unique_ptr<Stream>& stream : streams_) stream = std::make_unique<Stream>();
}

PeerThreads::PeerThreads(std::size_t peers, std::unique_ptr<Stream> device)
    : peers_(peers), group_size_(peers), threads_(1) {
  streams_.push_back(std::move(device));
}

Result<> PeerThreads::for_each_part(std::size_t parts, const std::function<Result<>(std::size_t)>& work) {
  std::vector<Result<>> statuses(parts);
  parallel_for(threads_, parts, 1, [&](std::size_t first, std::size_t end) {
    for (std::size_t part = first; part < end && statuses[first]; ++part)
      statuses[first] = unless_out_of_memory([&] { return work(part); });
  });
  for (const Result<>& status : statuses) GOSSAMER_TRY(status);
  return {};
}

Result<> PeerThreads::for_each(const Work& work) {
  return for_each_part(groups(), [&](std::size_t group) {
    return work_on_ranks(group * group_size_, std::min((group + 1) * group_size_, peers_), work);
  });
}

Result<> PeerThreads::for_each_in_turn(const Work& work) const { return work_on_ranks(0, peers_, work); }

}  // namespace gossamer::sim
