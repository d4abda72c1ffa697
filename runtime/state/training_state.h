// The interface through which a Worker reads and replaces the state of a training loop.
#pragma once

#include <cstdint>
#include <vector>

#include "runtime/session/session.h"
#include "runtime/state/state_guard.h"
#include "runtime/storage/state_dict.h"

namespace gossamer {

class UpdateStatistics;

// Where the training state came from.
enum class StateSource : std::uint8_t {
  none,      // there is no checkpoint
  exact,     // this process's own checkpoint, including the algorithm state
  averaged,  // the average of the saved models, with the remaining state of one saved peer
  peer,      // a live member of an elastic run
  weights,   // the average of another run's saved models, and nothing else
};

// Implemented by the training loop. Called on the thread that is inside a Worker or ExchangeSession call.
class TrainingState {
 public:
  virtual ~TrainingState() = default;

  // The flat vector that this process exchanges. Called often, so it must be cheap.
  virtual Vector model() = 0;
  // Called with the new step count after the worker has resumed or rejoined.
  virtual void step_restored(std::uint64_t) {}
  // Called before an automatic checkpoint, for loops in which model() can lag behind the last step.
  virtual Result<> update_model() { return {}; }
  // Called in place of save() if that checkpoint is given up, for loops that must copy model() back.
  virtual Result<> model_changed() { return {}; }
  // Measures the buffers and the optimizer's state, for the StateGuard.
  virtual Result<std::vector<StateMagnitude>> measure() { return std::vector<StateMagnitude>(); }
  // The same for the check in every StateGuard::kInterval-th step. So as not to wait for a GPU, it may
  // describe the state before that step.
  virtual Result<std::vector<StateMagnitude>> measure_recent() { return measure(); }
  // The statistics of the loop's UpdateRule, if it has one. The worker exchanges them with the other peers.
  // They are part of the state that save() returns.
  virtual UpdateStatistics* update_statistics() { return nullptr; }

  // Returns views that stay valid until release(). `with_parameters` is true for a checkpoint. It is false
  // for a rejoining peer, which receives model() separately. Device tensors require SessionOptions::device.
  virtual Result<StateDict> save(bool with_parameters) = 0;
  virtual void release() {}
  // Returns the bytes that save(true) would return now. It may leave out small parts, but never
  // overestimates.
  virtual Result<std::uint64_t> saved_bytes() {
    GOSSAMER_TRY_ASSIGN(const StateDict state, save(/*with_parameters=*/true));
    std::uint64_t bytes = state.metadata.size();
    for (const StateTensor& tensor : state.tensors) bytes += tensor.bytes.size();
    release();
    return bytes;
  }
  // False while the state is inconsistent, such as in the middle of an optimizer step.
  virtual bool can_save() const { return true; }
  // Validates and copies `state`, whose tensors are read-only host memory in no particular order. Unless
  // `source` is `peer`, model() must hold the loaded parameters afterwards.
  virtual Result<> load(const StateDict& state, StateSource source) = 0;
};

}  // namespace gossamer
