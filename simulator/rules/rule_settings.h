// The settings of a run whose algorithm is a *rule*: a Python function for one peer, which computes its own
// updates and messages (python/gossamer/_experiments/rules). Its config has `algorithm: custom`.
#pragma once

#include "base/result.h"
#include "runtime/config/run_config.h"

namespace gossamer::sim {

// Takes the place of check_run(). Fails with invalid_argument for any setting that a rule would ignore.
Result<> check_rule_run(const RunConfig& run);

}  // namespace gossamer::sim
