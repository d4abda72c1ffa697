// The references of `gossamer bench transport`, apart from the bare libfabric loop.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"
#include "benchmarks/transport_measure.h"

namespace gossamer::bench {

// Bytes per second of a copy of `amount.size` bytes, median of `amount.count`.
double memcpy_bandwidth(Amount amount);

// The same by the driver, from one part of the device's memory to another.
Result<double> device_copy_bandwidth(DeviceMemory& device, Amount amount);

// Runs a test of ucx_perftest, such as "ucp_put_bw" or "tag_lat", between two processes. The connections of
// "tag_bw -e" also report the death of a peer. If the wire is between CUDA memory, so is the test. Returns
// bytes per second, or microseconds (median). Errors: unsupported if ucx_perftest is not installed;
// timed_out; io.
Result<double> ucx_perftest(const Wire& wire, const std::string& test, Amount amount);

// Runs libfabric's own ping-pong between two processes: microseconds of half a round trip, mean. Errors: as
// above.
Result<double> fi_pingpong(const Wire& wire, Amount amount);

}  // namespace gossamer::bench
