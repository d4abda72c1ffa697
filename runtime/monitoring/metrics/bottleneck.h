// Finds the machine or link that limits the speed of a job, from the status reports of its peers.
//
// If even the peer that waits least waits noticeably, no machine is to blame, and the cause is the link that
// is busy for the longest. If only some peers wait, the cause is the peer that computes for the longest.
// Only in an asynchronous run can a link hold up some peers without the others.
#pragma once

#include <map>
#include <span>
#include <string>

#include "gossip/conflict.h"
#include "runtime/monitoring/metrics/wording.h"

namespace gossamer {

// Returns lines with the bottleneck, the evidence and a remedy, or "" unless at least two peers have timed
// their steps after the exact start. `uplinks` has the measured bytes per second by rank, and may be empty. A
// slow peer is named without a remedy unless `advises_smaller_batch`.
std::string describe_bottleneck(const std::map<PeerId, StatusReport>& reports,
                                std::span<const double> uplinks, const PeerHosts& hosts, bool is_asynchronous,
                                bool advises_smaller_batch);

// For a synchronous run in which every peer computes `micro_batches` per step: returns lines with the
// expected gain of the setting `balance`, and how to get it. Returns "" unless that exceeds a tenth, and
// `recommend` accepts the setting.
std::string describe_imbalance(const std::map<PeerId, StatusReport>& reports, std::uint64_t micro_batches,
                               const Recommend& recommend);

}  // namespace gossamer
