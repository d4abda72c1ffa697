// The processes of one node, which act as one peer. C++ front ends use this class where PyTorch scripts use
// a process group; see docs/reference/clusters.md.
//
// Every process holds the whole model and exchanges one slice of it, in an ExchangeSession with the processes
// that have the same local rank on the other nodes. The node averages its gradients before the optimizer, and
// gathers the slices after they have changed.
//
// All processes must make the same calls, and vectors must not have segments. Not thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <span>

#include "runtime/config/launch_info.h"
#include "runtime/node/local_group.h"
#include "runtime/node/node_group.h"
#include "runtime/session/session.h"

namespace gossamer {

class Node {
 public:
  // Blocks until the `size` consecutive ranks of `launch` that form this process's node have joined. Vectors
  // on a CUDA `device` use NCCL, and others shared memory.
  // Errors: those of NodeMembers::join() and make_nccl_group().
  static Result<std::unique_ptr<Node>> join(const LaunchInfo& launch, std::size_t size,
                                            std::optional<int> device, Duration timeout,
                                            std::function<bool()> interrupted);
  // Fails the calls in which the other processes wait for this one, even if it does not exit.
  ~Node();

  std::size_t rank() const { return members_->rank(); }  // the local rank
  std::size_t size() const { return members_->size(); }
  LocalGroup local_group() const;

  // Returns the layout of this process's slice. Tensors that cross its boundaries are flattened.
  // Errors: invalid_argument if some process would have an empty slice.
  Result<Layout> slice(const Layout& whole) const;
  Vector slice(Vector whole) const;

  // Joins the session of this process's slice. The rank in `options` is that of the node.
  Result<std::unique_ptr<ExchangeSession>> connect(SessionOptions options, Layout slice);

  // Copies the vector of local rank 0 to the other processes.
  Result<> share(Vector whole);
  // Fills in the slices of the other processes.
  Result<> gather(Vector whole);

  // Like the methods of ExchangeSession and Group, but over all processes of all nodes. They work in place,
  // and `root` counts processes.
  // gradient() calls `before_session`, if it is set, when `whole` holds the mean over this node's processes.
  Result<> gradient(ExchangeSession& session, Vector whole, double lr,
                    const std::function<Result<>()>& before_session = {});
  Result<> average(ExchangeSession& session, Vector whole);
  Result<> broadcast(ExchangeSession& session, std::span<std::byte> bytes, std::size_t root);

 private:
  Node() = default;

  std::unique_ptr<NodeMembers> members_;
  std::unique_ptr<NodeGroup> collectives_;
};

}  // namespace gossamer
