// Adapts the Model that a C++ program has passed to Peer::join() to the TrainingState of a Worker.
//
// Through it, the worker reads and writes the parameters as one vector, checks the buffers and moments for
// bad values, and saves and restores all of them along with the program's own state. The tensors stay in the
// program's memory. Not thread-safe.
#pragma once

#include <exception>

#include "gossip/update/update_statistics.h"
#include "runtime/library/tensor_list.h"
#include "runtime/worker/worker.h"

namespace gossamer {

// Checks the model against the settings, without communicating. Errors: invalid_argument.
Result<> validate_model(const Model& model, const RunConfig& config, bool in_node);

class ModelAdapter final : public TrainingState {
 public:
  // REQUIRES: validate_model() has accepted the model.
  ModelAdapter(Model model, TensorMemory memory, const RunConfig& config, bool in_node);

  const Model& description() const { return model_; }
  const TensorMemory& memory() const { return memory_; }
  Layout layout() const;
  // The names, types and shapes that must be equal on all peers.
  std::string signature() const;

  // If the algorithm works on a copy of the parameters, model() fills it on first use, and write_back()
  // returns it to the tensors. Call write_back() before the program regains control.
  Vector model() override;
  void write_back();
  UpdateStatistics* update_statistics() override { return &statistics_; }

  Result<std::vector<StateMagnitude>> measure() override;
  Result<StateDict> save(bool with_parameters) override;
  void release() override { saved_ = {}; }
  Result<> load(const StateDict& state, StateSource source) override;
  // Runs a callback of the program, and fails if it throws.
  Result<> call_program(const std::function<void()>& callback);
  // Returns the exception of a callback, which was held back because it must not unwind the runtime.
  std::exception_ptr take_exception() { return std::exchange(exception_, nullptr); }

  // Collectives. With `source`, all buffers are copied from that peer or, if it is absent, the next member.
  // Without, floating-point buffers other than masks are averaged. `node` may be null.
  Result<> combine_buffers(ExchangeSession& session, Node* node, std::optional<PeerId> source);
  Result<> average_moments(ExchangeSession& session, Node* node);

  // The parameters and buffers, for a model file.
  TensorSource tensors() const;

 private:
  // Returns the tensors of a checkpoint, each with whether it belongs to the model.
  std::vector<std::pair<const TensorView*, bool>> saved_tensors(bool with_parameters) const;
  Result<> average(ExchangeSession& session, Node* node, std::span<const TensorView> tensors);
  Result<> broadcast(ExchangeSession& session, Node* node, const TensorView& tensor, PeerId root);

  const Model model_;
  const TensorMemory memory_;
  TensorList parameters_{memory_, model_.parameters};
  const bool uses_copy_;
  bool copy_is_current_ = false;
  UpdateStatistics statistics_{UpdateStatistics::SampleArrival::at_once};
  Writer saved_;              // an archive with the statistics and the program's state
  std::string copied_names_;  // of the buffers that a resume must not average, one per line
  std::exception_ptr exception_;
};

}  // namespace gossamer
