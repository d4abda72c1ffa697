// The argument and the result of Worker::finish(), and what takes its place after a stop request.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "runtime/group/data_plane/vector.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/storage/safetensors.h"

namespace gossamer {

enum class ModelKind : std::uint8_t {
  local,  // this peer's own model after its last step
  final,  // the result of the run, which is equal on all peers
};

// The callbacks give access to the parts of the model that only the front end knows. They are optional, and
// may use the session's collectives. They run in this order:
//
//   1. after_rounds(), evaluate(local), tensors(local). These run again if the peer has to rejoin.
//   2. combine_buffers(), tensors(final), evaluate(final).
struct FinishOptions {
  double lr = 0;  // the learning rate for the gossip rounds that slower peers still need
  // Called when all peers have taken their last step.
  std::function<Result<>()> after_rounds = {};
  // Tests the model for the report. If it fails, the final model is saved before finish() returns the error.
  std::function<Result<Evaluation>(ModelKind)> evaluate = {};
  // Returns the contents of a model file.
  std::function<Result<TensorSource>(ModelKind)> tensors = {};
  // Combines the tensors that are not part of the model vector, such as batch-norm statistics: copies them
  // from `source` if that is set, and otherwise averages them.
  std::function<Result<>(std::optional<PeerId> source)> combine_buffers = {};

  std::optional<Vector> result = {};  // receives the final vector; default: TrainingState::model()
  bool combines = true;               // if false, there is no final model, and only after_rounds() is called
  bool evaluates_everywhere = true;   // if false, only the metrics aggregator evaluates the final model
  bool saves_replicas = false;        // saves local models even if the algorithm keeps them identical
};

// How to keep the weights of a loop that stops on request without a checkpoint.
struct WeightsOnStop {
  std::string directory;
  // Returns the contents of a model file without communicating. It is not called for a sharded model.
  std::function<Result<TensorSource>()> tensors;
  // For the log: how to load that file, and how to get checkpoints, in the words of the front end.
  std::string usage;
  std::string remedy;
};

struct FinalModel {
  double distance = 0;           // 2-norm of the local model minus the final model
  std::optional<PeerId> source;  // the peer whose model was copied; empty for an average
};

}  // namespace gossamer
