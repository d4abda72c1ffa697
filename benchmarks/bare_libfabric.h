// Baseline that calls libfabric directly, without Gossamer's transport layer.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"
#include "benchmarks/transport_measure.h"

namespace gossamer::bench {

// Server side of measure_bare_libfabric(). `can_sleep` must match the client; `descriptor` is the control
// socket.
Result<> serve_bare_libfabric(const TransportConfig& transport, bool can_sleep, std::size_t size_max,
                              int descriptor);

// The local IP address to pass to libfabric's tools for this transport, such as "127.0.0.1".
std::string bare_address(const TransportConfig& transport);

}  // namespace gossamer::bench
