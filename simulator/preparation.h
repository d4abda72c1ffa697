// What both ways to simulate, on the engine and in lockstep, do before their first step.
#pragma once

#include <cstddef>
#include <new>

#include "base/clock.h"
#include "base/result.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/control/rendezvous/preflight.h"
#include "simulator/routing.h"

namespace gossamer::sim {

// What a real run measures at its rendezvous, on the longest route from rank 0.
struct MeasuredNetwork {
  Duration round_trip{};
  double bandwidth = 0;        // bytes per second; may be infinite
  double bandwidth_delay = 0;  // see NetworkFacts
};

inline MeasuredNetwork measure_network(const ExchangeOptions& run, const NetworkOptions& network,
                                       std::size_t peers) {
  Router router(network, peers);
  const Route longest = router.longest_route();
  const Duration round_trip = 2 * longest.mean_latency();
  const double bandwidth = router.throughput(longest);
  return {round_trip, bandwidth, bandwidth_delay(run, round_trip, bandwidth)};
}

// Each peer's record file stays open. If the limit cannot be raised enough, opening one reports that.
inline void allow_record_files(std::size_t peers) { check_open_files(peers); }

// Returns the result of `call`, or an error if it runs out of memory. No exception may leave a fiber.
template <class Call>
auto unless_out_of_memory(const Call& call) -> decltype(call()) {
  try {
    return call();
  } catch (const std::bad_alloc&) {
    return fail(
        Errc::unsupported,
        "out of memory; all simulated peers share this process, so use a smaller model or fewer peers");
  }
}

}  // namespace gossamer::sim
