// The state that a training loop registers for checkpoints and for rejoining peers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "base/memory.h"

namespace gossamer {

// What a peer that joins an elastic run needs of a tensor. Checkpoints always store all tensors exactly.
enum class TensorRole : std::uint8_t {
  essential,  // it must arrive exactly, before the program's setup
  trained,    // it must arrive exactly, but a dry run can do without it, as without the following
  moment,     // a moving average of noisy gradients, which may be rounded on a slow link
  momentum,   // a moment that StateDict::reset_momentum sets to zero, and that is then not sent at all
};

// A view of a contiguous, row-major tensor.
struct StateTensor {
  std::string name;
  std::string dtype;  // safetensors name: "F32", "BF16", "I64", ...
  std::vector<std::size_t> shape;
  std::span<const std::byte> bytes;
  MemoryKind memory = MemoryKind::host;
  // True for parameters and buffers, which a resume from the averaged model combines: integers and those that
  // the state tensor "copied_tensors" names, one per line, come from the first peer; the rest is averaged.
  bool is_model = false;
  TensorRole role = TensorRole::essential;
};

// Does not own the memory that it refers to.
struct StateDict {
  std::vector<StateTensor> tensors;
  std::span<const std::byte> metadata;  // opaque to the runtime
  // If set, a reader may call it with the bytes of a tensor that it has copied, to lower its peak memory.
  std::function<void(std::span<const std::byte>)> release = {};
  // Whether the loader should set the optimizer's momentum to zero, because it holds the gradients of another
  // peer's batches. Each copy would apply those again, so their noise would not average out over the peers.
  bool reset_momentum = false;
  // The names of the tensors that were left out. Unless `is_outline`, they are such a momentum.
  std::vector<std::string> omitted = {};
  // Whether the loader keeps its own values of the omitted tensors, and its own model. Before its first step,
  // such a state is for a dry run, and a complete one follows. Later, it ends a short absence.
  bool is_outline = false;
  // Whether another member of an invited job has sent this state. None of it may then reach code that trusts
  // its input, such as a data loader, whatever the state says about its origin.
  bool is_foreign = false;
};

}  // namespace gossamer
