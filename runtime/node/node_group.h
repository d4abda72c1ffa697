// The processes of one node as one peer: their vectors are averaged and put together inside the node.
//
//     auto members = NodeMembers::join({.name = "run 7, node 0", .rank = 1, .size = 4});
//     auto group = make_nccl_group(**members, 0);
//     (*group)->average(gradient, stream);                       // in every step
//     ...                                                        // its slice is mixed with other nodes
//     (*group)->gather(model, stream);                           // each has the others' slices
//
// All members call the same functions with vectors of the same length, in the same order.  On a device the
// calls enqueue work on the stream and return.  check() then says whether the results count.  If a member
// ends, no stream waits for it: the work is given up, and check() names the member.
//
// Belongs to one thread.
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

  // Replaces the vector by the mean of the members' vectors.  `stream` is a cudaStream_t; in host memory
  // null.
  virtual Result<> average(std::span<float> vector, void* stream) = 0;
  // Gives each member the slices of the others.  Member r has the r-th slice of slice_size() elements; the
  // last ones may be shorter.
  virtual Result<> gather(std::span<float> vector, void* stream) = 0;
  // Gives all members the vector of member 0.
  virtual Result<> share(std::span<float> vector, void* stream) = 0;

  // After the work on the stream is complete: whether all members took part in it.  Errors: peer_gone with
  // the member that has ended; internal with what the device's library says.  The group is then over.
  virtual Result<> check() = 0;
};

// The length of a slice.  Slices of long vectors begin at multiples of 256.
std::size_t slice_size(std::size_t vector, std::size_t members);
// The slice of one member, of any vector.
template <class T>
std::span<T> slice_of(std::span<T> vector, std::size_t rank, std::size_t members) {
  const std::size_t size = slice_size(vector.size(), members), begin = std::min(rank * size, vector.size());
  return vector.subspan(begin, std::min(size, vector.size() - begin));
}

// Through memory that the members share, for vectors in host memory.  `members` outlives the group.
Result<std::unique_ptr<NodeGroup>> make_host_group(NodeMembers& members);

// Over NCCL, for vectors on this CUDA device.  `members` outlives the group.
// Errors: unsupported without NCCL; version if members have different ones; peer_gone; timed_out.
Result<std::unique_ptr<NodeGroup>> make_nccl_group(NodeMembers& members, int device);

}  // namespace gossamer
