// Passes the gradients of a C++ program to the ExchangeSession, which averages or corrects them.
//
// In each step, the program may add() gradients during its backward pass, so that they are sent while it
// computes the others. reduce() then sends the rest, and writes the result to the program's arrays. If the
// algorithm needs one float32 array, this class works on a copy. Errors are the session's. Not thread-safe.
#pragma once

#include <functional>

#include "runtime/library/tensor_list.h"

namespace gossamer {

class Node;

class GradientReducer {
 public:
  // Receives this peer's gradient, which it may change.
  using Hook = std::function<Result<>(VectorView gradient)>;

  // `memory` must outlive this object.
  GradientReducer(const TensorMemory& memory, std::span<const TensorView> parameters,
                  const ExchangeOptions& options);

  // Whether add() has been called since the last reduce(), for the parameter or for any.
  bool has(std::size_t index) const { return added_[index]; }
  bool has_any() const;

  // Takes a gradient, and sends what the session can use before the others exist.
  Result<> add(ExchangeSession& session, std::size_t index, void* gradient, double lr);
  // Overwrites the gradients with the result of the algorithm, if it uses them. `node` may be null.
  // `before_algorithm` runs after a node has averaged its gradients, and before the session gets them.
  Result<> reduce(ExchangeSession& session, Node* node, std::span<void* const> gradients, double lr,
                  const Hook& before_algorithm);
  // Forgets the calls of add().
  void reset();
  // The gradients of the last reduce().
  VectorView gradients() { return gradients_.in_place().view(); }

 private:
  // Returns the last tensor that has not been sent and counts it as complete, or null if it is still missing.
  const VectorSegment* take_next_tensor();
  Result<> send_complete_buckets(ExchangeSession& session, double lr);
  Result<> add_parts(ExchangeSession& session);

  const TensorMemory& memory_;
  TensorList gradients_;
  const bool supports_segments_;
  std::vector<bool> added_;
  // A backward pass begins with the last tensor, so both of these count from the end.
  std::size_t complete_tensors_ = 0;
  std::size_t sent_buckets_ = 0;
};

}  // namespace gossamer
