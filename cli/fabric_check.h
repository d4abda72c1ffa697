// One rank's part of `gossamer doctor --fabric`.
//
// The ranks join as the peers of a run do. Rank 0 then sends commands over the control plane, one step at a
// time, and continues without ranks that stop replying. Every wait has a deadline.
#pragma once

#include <functional>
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

// Rank 0 passes the result to `publish`, and all ranks return the exit code that it gives. They wait for that
// call, because a launcher may kill rank 0 as soon as another rank fails. A failure to join is a problem in
// the result on rank 0, and an error on the others. `required` lists links to test in addition to those of
// the rails. `min_bandwidth` is as in FabricReport. Exits the process if a driver call does not return.
Result<int> check_fabric(const LaunchInfo& launch, const ExchangeOptions& exchange,
                         const std::vector<std::pair<PeerId, PeerId>>& required, double min_bandwidth,
                         const std::function<int(FabricResult)>& publish);

}  // namespace gossamer
