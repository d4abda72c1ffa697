// Collectives among the processes of one node.
//
//   auto members = NodeMembers::join({.name = "run 7, node 0", .rank = 1, .size = 4});
//   auto group = make_nccl_group(**members, 0);
//   (*group)->average(gradient, stream);
//   ...  // mix this process's slice with other nodes
//   (*group)->gather(model, stream);
//
// All processes must make the same calls, in the same order and with equal sizes. On a device the calls only
// enqueue work, and check() reports whether it succeeded. If a process exits, pending work is aborted.
//
// Not thread-safe.
#pragma once

#include <algorithm>
#include <cstddef>
#include <memory>
#include <span>

#include "base/result.h"
#include "runtime/node/members.h"

namespace gossamer {

class NodeGroup {
 public:
  virtual ~NodeGroup() = default;

  // Averages the vector in place. `stream` is a cudaStream_t, or null for host memory.
  virtual Result<> average(std::span<float> vector, void* stream) = 0;
  // All-gather in place. Process r contributes slice_of(vector, r, size).
  virtual Result<> gather(std::span<float> vector, void* stream) = 0;
  // Broadcasts the vector of process 0.
  virtual Result<> share(std::span<float> vector, void* stream) = 0;

  // Call after the stream's work has completed. Errors: peer_gone if a process has exited; internal for NCCL
  // errors. The group is unusable after an error.
  virtual Result<> check() = 0;
};

// Elements per slice when `members` processes split a vector. The last slices may be shorter. For large
// vectors the result is a multiple of 256.
std::size_t slice_size(std::size_t vector, std::size_t members);
// Returns the slice of the process with local rank `rank`.
template <class T>
std::span<T> slice_of(std::span<T> vector, std::size_t rank, std::size_t members) {
  const std::size_t size = slice_size(vector.size(), members);
  const std::size_t begin = std::min(rank * size, vector.size());
  return vector.subspan(begin, std::min(size, vector.size() - begin));
}

// Creates a shared-memory group for host vectors. `members` must outlive the group.
Result<std::unique_ptr<NodeGroup>> make_host_group(NodeMembers& members);

// Creates an NCCL group for vectors on `device`. `members` must outlive the group. Errors: unsupported
// without NCCL; version if the NCCL versions differ; peer_gone; timed_out.
Result<std::unique_ptr<NodeGroup>> make_nccl_group(NodeMembers& members, int device);

}  // namespace gossamer
