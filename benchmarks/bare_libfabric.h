// A loop over libfabric without Gossamer's transport, for comparison.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"
#include "benchmarks/transport_measure.h"

namespace gossamer::bench {

// The other side of measure_bare_libfabric(). `can_sleep` is the same at both sides, and `descriptor` is the
// socket between them.
Result<> serve_bare_libfabric(const Wire& wire, bool can_sleep, std::size_t size_max, int descriptor);

// The address at which libfabric's own programs reach this machine over this wire, such as "127.0.0.1".
std::string bare_address(const Wire& wire);

}  // namespace gossamer::bench
