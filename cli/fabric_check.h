// One rank's part of `gossamer doctor --fabric`.
//
// The ranks join as the peers of a run do. Rank 0 then sends commands over the control plane, one step at a
// time, and continues without ranks that stop replying. Every wait has a deadline.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "cli/fabric_report.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/options.h"

namespace gossamer {

struct FabricResult {
  FabricReport report;
  std::string details;  // the report as a JSON object, with each host's findings, settings and logs
};

// Returns the result on rank 0, where a failure to join is one of the problems. On other ranks, the result is
// empty. `required` lists links to test in addition to those of the rails. `min_bandwidth` is as in
// FabricReport. Exits the process if a driver call does not return.
Result<FabricResult> check_fabric(const LaunchInfo& launch, const ExchangeOptions& exchange,
                                  const std::vector<std::pair<PeerId, PeerId>>& required,
                                  double min_bandwidth);

}  // namespace gossamer
