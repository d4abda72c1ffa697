// Runs the same work for every peer of a simulation, on all cores.
//
// Consecutive ranks form a *group*, which one thread handles at a time. Its peers can therefore share a
// stream and temporary memory. The groups do not depend on the number of threads, and so neither do the
// results. On a GPU, all peers are one group.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "base/ids.h"
#include "base/memory.h"
#include "base/result.h"
#include "kernels/parallel.h"

namespace gossamer::sim {

class PeerThreads {
 public:
  using Work = std::function<Result<>(PeerId)>;

  // `model_size` is the number of parameters. It decides how many peers are worth a thread.
  PeerThreads(std::size_t peers, std::size_t model_size, std::size_t threads);
  PeerThreads(std::size_t peers, std::unique_ptr<Stream> device);

  std::size_t peers() const { return peers_; }
  std::size_t groups() const { return streams_.size(); }
  std::size_t group_of(PeerId peer) const { return peer / group_size_; }
  Stream& stream(PeerId peer) { return *streams_[group_of(peer)]; }
  bool is_on_host() const { return streams_.front()->kind() == MemoryKind::host; }

  // Returns the failure of the lowest rank, and names that peer in it. Some others may then have been
  // skipped.
  Result<> for_each(const Work& work);
  // The same on the calling thread.
  Result<> for_each_in_turn(const Work& work) const;
  // For work that is not divided by peers. Returns the failure of the lowest part.
  Result<> for_each_part(std::size_t parts, const std::function<Result<>(std::size_t)>& work);

 private:
  const std::size_t peers_;
  const std::size_t group_size_;
  std::vector<std::unique_ptr<Stream>> streams_;  // by group
  ThreadedStream threads_;
};

}  // namespace gossamer::sim
