// The Worker's access to the model and the other state of this process's training loop.
//
// The loop owns that state, and exposes it as a TrainingState. This class adds what the parts of the Worker
// need on top of it: the slice of the model that this process exchanges, a stream for reading it from a GPU,
// checks for divergence, and the replacement of the state with that of another peer.
//
// Call attach() before any method that uses the state. Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/group/spill_buffer.h"
#include "runtime/state/state_guard.h"
#include "runtime/state/training_state.h"

namespace gossamer {

class Node;

// A serialized TrainingState that this process has received from a member of an elastic run.
struct ReceivedState {
  std::span<const std::byte> bytes;
  SpillBuffer buffer;                             // contains `bytes`
  bool has_local_momentum = false;                // the optimizer's momentum reflects only the sender's data
  std::vector<std::string> omitted_tensors = {};  // see transferred_state.h
  std::vector<std::string> rounded_tensors = {};
  bool is_outline = false;
};

class LocalModel {
 public:
  struct Options {
    bool is_sliced = false;  // each process of this peer exchanges only a slice of the model
    Node* node = nullptr;    // if set, it cuts and gathers those slices; otherwise the training loop does
  };

  // The references must outlive this object.
  LocalModel(const RunConfig& config, Options options, LifeCycle& life, const RunConnection& connection);

  // `state` must outlive this object.
  void attach(TrainingState& state) { state_ = &state; }
  bool is_attached() const { return state_ != nullptr; }
  TrainingState& state() const { return *state_; }

  bool is_sliced() const { return options_.is_sliced; }
  bool uses_node() const { return options_.node != nullptr; }
  // The part of TrainingState::model(), or of a vector of the same size, that this process exchanges.
  Vector slice() const { return slice_of(state_->model()); }
  Vector slice_of(Vector full) const;
  // Collective within a Node. After the slices have changed, copies each to the other processes.
  Result<> gather() const { return gather(state_->model()); }
  Result<> gather(Vector full) const;
  // Collective. Completes the exchanges in flight, unless the run is synchronous.
  Result<> flush(double lr);

  // A stream on the model's GPU, or null if the model is on the host.
  Stream* device() const { return device_.get(); }
  void set_device(std::unique_ptr<Stream> device) { device_ = std::move(device); }
  // Returns device(), after making it wait for the work that the training loop has queued so far.
  Stream* synchronized_device();

  // These reject non-finite or implausibly large values. "State" means buffers and optimizer state.
  // Errors: diverged.
  Result<> check_state();
  Result<> check_weights_and_state();
  // Like check_state(), but may look at the previous step, so as not to wait for a GPU.
  Result<> check_recent_state();
  // These declare that the values were loaded, so that the checks do not mistake the jump for divergence.
  Result<> accept_state();
  Result<> accept_weights_and_state();

  // Sets this peer's own count of steps after its state has been replaced, and informs the training loop.
  void restore_step(std::uint64_t step);

  // A member's state may arrive in the middle of a step, when the training loop cannot load it. It is then
  // pending until the next step boundary. load_pending_state() does nothing if there is none.
  void set_pending_state(ReceivedState state) { pending_state_ = std::move(state); }
  bool has_pending_state() const { return pending_state_.has_value(); }
  Result<> load_pending_state();

 private:
  bool is_excluded() const;

  const RunConfig& config_;
  const Options options_;
  LifeCycle& life_;
  const RunConnection& connection_;
  TrainingState* state_ = nullptr;
  std::unique_ptr<Stream> device_;
  StateGuard guard_;
  std::optional<ReceivedState> pending_state_;
};

}  // namespace gossamer
