// Passes the gradients of a step to the ExchangeSession, after the backward pass or in buckets during it.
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
  Result<> add_parts(ExchangeSession& session);

  const TensorMemory& memory_;
  TensorList gradients_;
  const bool supports_segments_;
  std::vector<bool> added_;
  std::size_t complete_tensors_ = 0, sent_buckets_ = 0;  // both are counted from the last
};

}  // namespace gossamer
