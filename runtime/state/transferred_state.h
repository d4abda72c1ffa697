// Makes the training state smaller on its way to a joining peer.
//
// The sender calls the first three functions before it serializes the state, and tells the
// receiver which tensors they have changed. Which ones they may change depends on StateTensor::role. Small
// tensors always stay as they are: they cost little, and include counters and hyperparameters.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "runtime/group/spill_buffer.h"
#include "runtime/storage/state_dict.h"

namespace gossamer {

class Stream;

// Moves the large tensors that a dry run can do without from `state.tensors` to `state.omitted`.
void reduce_to_outline(StateDict& state);

// Moves the large tensors of the momentum from `state.tensors` to `state.omitted`.
void omit_momentum(StateDict& state);

struct RoundedMoments {
  std::vector<std::string> names;
  SpillBuffer memory;  // the state refers to it
};

// Replaces the large fp32 moments of `state` with bf16 copies, which have the same range and a relative error
// of at most 2^-8. `device` downloads device tensors, and may be null if there are none.
Result<RoundedMoments> round_moments(StateDict& state, Stream* device);

// Converts the tensors in `names` back to fp32. The state then refers to the result. Errors: corrupt if one
// is missing or not bf16.
Result<SpillBuffer> widen_moments(StateDict& state, const std::vector<std::string>& names);

}  // namespace gossamer
