// Describes an optimizer's update of one tensor, for the damping and the multiplier (damping.h).
#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace gossamer {

struct TensorUpdate {
  std::size_t offset = 0;   // of the first element in the model vector
  std::size_t count = 0;    // of elements
  std::size_t columns = 0;  // the length of a row in memory, or 0 if the tensor must not be damped
  float momentum = 0;       // the decay rate of the optimizer's average of gradients, from 0 to 1
  bool nesterov = false;    // the update adds the gradient to that average once more
  float scale = 1;          // multiplies the update, apart from the weight decay
  float decay = 0;          // the share of each weight that decoupled weight decay has removed
  bool is_early = false;    // it is one of the first updates of the run, which are damped more

  // FragmentMomentum::attach() sets these. The adjusted update, with its decay, is multiplied by 1 - outer
  // and added to the `count` elements of `displacement`, which are in the model's kind of memory.
  float outer = 0;
  float* displacement = nullptr;
};

// Returns TensorUpdate::columns for each row-major shape of a model. A vector, such as a bias, is a matrix of
// one column. The damping keeps some numbers per row, so it leaves out vectors that are longer than every
// side of every matrix, as a flattened model is. Scalars are not damped either.
std::vector<std::size_t> damped_columns(const std::vector<std::vector<std::size_t>>& shapes);

// Returns the parts of `updates` within the `size` elements from `first` on, relative to `first`. A part of a
// row becomes a matrix of its own.
std::vector<TensorUpdate> slice_updates(std::span<const TensorUpdate> updates, std::size_t first,
                                        std::size_t size);

}  // namespace gossamer
