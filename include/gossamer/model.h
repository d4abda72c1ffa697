/// @file
/// Describes a program's tensors to a Peer, independently of the tensor library.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace gossamer {
inline namespace v0 {

/// The element type of a tensor.
enum class DataType {
  float32,   ///< IEEE 754 single precision.
  bfloat16,  ///< The upper 16 bits of a float32.
  float16,   ///< IEEE 754 half precision.
  int64,     ///< Signed 64-bit integers, such as the batch counter of batch normalization.
};

/// Refers to a contiguous, row-major tensor without owning it.
struct TensorView {
  std::string name;                   ///< Unique within the Model. Names the tensor in files and messages.
  void* data = nullptr;               ///< The first element, in host memory or on Model::device.
  std::vector<std::size_t> shape;     ///< Empty for a scalar.
  DataType type = DataType::float32;  ///< The element type.
};

/// The training state that a Peer exchanges, saves and restores.
///
/// The peer reads and writes the tensors in place, and only while one of its methods is running. They must
/// keep their addresses, and the callbacks must stay valid, until the peer has left the run. All peers must
/// list tensors with the same names, shapes and types in the same order.
struct Model {
  /// The trainable floating-point tensors.
  ///
  /// Algorithms that keep copies of the model or gradient, such as CHOCO-SGD and DiLoCo, require float32.
  /// They also work on one additional copy of the parameters, unless these are consecutive in memory.
  std::vector<TensorView> parameters;

  /// Tensors that belong to the model but are not trained, such as the statistics of batch normalization.
  ///
  /// Each peer keeps its own during training. Peer::finish() averages those that are floating-point, except
  /// for masks: if rank 0's tensor consists of zeros and ones and has both, all peers receive that one.
  std::vector<TensorView> buffers;

  /// The optimizer's moving averages, such as momentum buffers, as float32.
  ///
  /// They are saved and restored, and averaged over the peers if `mixing.optimizer_state_every` is set.
  /// Without that setting, `save_state` may store them instead.
  std::vector<TensorView> moments;

  /// Serializes all other state, such as the optimizer, the scheduler and the random number generators.
  ///
  /// It is called for each checkpoint, and when another peer joins an elastic run. Set both `save_state` and
  /// `load_state`, or neither. An exception from either aborts the run and propagates to the caller.
  std::function<std::string()> save_state;

  /// Restores the output of `save_state`, after the tensors have been restored.
  ///
  /// If `own` is false, another peer may have saved the state, because this peer has rejoined an elastic run
  /// or the job has resumed with different settings. Do not restore per-peer state such as random seeds then.
  /// The state may also be from an earlier step than Peer::steps(), so compute schedules from the latter.
  std::function<void(std::string_view state, bool own)> load_state;

  /// The CUDA device that holds all tensors and gradients. By default, they are in host memory.
  std::optional<int> device;

  /// The `cudaStream_t` on which the program computes; null is the default stream.
  ///
  /// Each call of the peer is ordered after earlier work on this stream and before later work.
  void* stream = nullptr;
};

}  // namespace v0
}  // namespace gossamer
