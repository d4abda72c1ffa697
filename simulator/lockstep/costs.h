// Converts what the peers have spent by the end of a run to the forms of its summary.
#pragma once

#include <algorithm>
#include <cstdint>
#include <span>
#include <string>

#include "runtime/monitoring/metrics/accounts.h"
#include "runtime/monitoring/metrics/records.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

inline void add_to_summary(const PeerCosts& costs, PeerSummary& summary) {
  summary.bytes_sent = costs.bytes_sent;
  summary.bytes_received = costs.bytes_received;
  summary.wall_s = seconds(costs.elapsed());
  summary.compute_s = seconds(costs.computed);
  summary.wait_s = seconds(costs.waited);
  summary.phases[std::string(phase_name(RunPhase::training))] = summary.wall_s;
}

// `peers` are ordered by rank. The job ends with the last step of the slowest one.
inline Accounts accounts_of(std::span<const PeerCosts> peers, std::uint64_t steps,
                            std::uint64_t micro_batches) {
  Duration end{};
  for (const PeerCosts& costs : peers) end = std::max(end, costs.started + costs.elapsed());
  Accounts all{.age_s = seconds(end)};
  for (PeerId peer = 0; peer < peers.size(); ++peer) {
    const PeerCosts& costs = peers[peer];
    Account account{.peer = peer,
                    .bytes_sent = costs.bytes_sent,
                    .bytes_received = costs.bytes_received,
                    .micro_batches = micro_batches,
                    .last_step = steps};
    account.seconds_of(TimeUse::start) = seconds(costs.started);
    account.seconds_of(TimeUse::computing) = seconds(costs.computed);
    account.seconds_of(TimeUse::waiting) = seconds(costs.waited);
    account.seconds_of(TimeUse::finish) = seconds(end - costs.started - costs.elapsed());
    all.processes.push_back(account);
  }
  return all;
}

}  // namespace gossamer::sim
