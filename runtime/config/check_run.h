// Checks, before any process starts, that the algorithm, topology, codec, synchronization and overlap
// settings are compatible. Errors give the reason and the closest supported alternative.
#pragma once

#include "base/result.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// Does not read data files. Errors (invalid_argument, unsupported) are prefixed with the run's name.
Result<> check_run(const RunConfig& run);
// Like check_run(), but without the prefix.
Result<> check_compatibility(const RunConfig& run);
// The subset of the checks that applies to an ExchangeSession.
Result<> check_exchange(const ExchangeOptions& options);

// Checks that each process of a node group can exchange its slice of the model independently.
Result<> check_slices(const ExchangeOptions& options);

}  // namespace gossamer
