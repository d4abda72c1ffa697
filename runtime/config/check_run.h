// Checks before any process starts whether algorithm, topology, codec, synchronization and overlap fit together.
// A refusal names the reason and the nearest choice that works.
#pragma once

#include "base/result.h"
#include "runtime/config/run_config.h"

namespace gossamer {

// Touches no data file.  Errors: invalid_argument, unsupported; they begin with the run's name.
Result<> check_run(const RunConfig& run);
// The same without that name: the sentence alone.
Result<> check_compatibility(const RunConfig& run);
// What a session needs of it.
Result<> check_exchange(const ExchangeOptions& options);

// Whether each process of a node can exchange a slice of the vector by itself.
Result<> check_slices(const ExchangeOptions& options);

}  // namespace gossamer
