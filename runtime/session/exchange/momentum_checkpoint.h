// The algorithm state in the checkpoints of an elastic run, which consists of the outer momentum.
//
// Peers save independently and in the middle of rounds, and may resume with other members. The slow weights
// would then not match the model, so they restart from it, as do replicas and residuals.
#pragma once

#include "base/state_archive.h"
#include "runtime/group/collectives.h"

namespace gossamer {

// Does not communicate or wait for rounds, so it also works after an eviction.
Result<> save_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                       const StateWriter& to);

// Collective. Sets the momentum to the mean of the saved ones, as resuming does with the models. A peer
// contributes nothing if its input is empty or was saved with other settings.
Result<> load_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                       Collectives& collectives, const StateReader& from);

// Tells the outer optimizer that round 0 follows `steps` steps of an earlier run.
void continue_momentum_warmup(const ExchangeOptions& options, DataPlane& data, std::uint64_t steps);

// Whether `from` has the output of save_momentum().
bool is_elastic_state(const StateReader& from);

}  // namespace gossamer
