// Logs which transport a run uses.
#pragma once

#include "base/log.h"
#include "runtime/control/control.h"
#include "transports/fabric.h"

namespace gossamer {

// Rank 0 logs the transports in use. The lowest rank on each host warns if that host has RDMA devices but
// uses TCP to reach other hosts, and any rank warns if it has to stage device memory despite RDMA.
// Call once on every peer, after the first round has connected the links.
void log_transport_choice(const Fabric& fabric, const Roster& roster, PeerId rank, Log& log);

}  // namespace gossamer
