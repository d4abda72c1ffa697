// Logs which transport a run uses.
#pragma once

#include <set>
#include <string>
#include <vector>

#include "base/log.h"
#include "runtime/control/control.h"
#include "transports/fabric.h"

namespace gossamer {

// Logs each route once, when it is first used. Later rounds of a schedule, and peers that join, may add
// routes.
//
// Rank 0 logs the transports in use. Any rank reports that it has to stage device memory, or that it uses TCP
// between hosts despite RDMA devices. If that holds for its whole host, only the lowest rank there warns.
class TransportLog {
 public:
  // Call it before the run opens its links. The references must outlive this object.
  TransportLog(const Fabric& fabric, std::vector<std::string> rdma_devices, Log& log);

  // Logs what is new since the last call.
  void update(const Roster& roster, PeerId rank);

 private:
  void log_route(const FabricRoute& route, const Roster::Entry& self) const;
  void log_summary(bool spans_hosts, PeerId rank);
  void warn_about_tcp(const Roster::Entry& self, bool leads_host);

  const Fabric& fabric_;
  Log& log_;
  const std::vector<std::string> rdma_devices_;
  const bool host_lacks_rdma_;  // the fabric would use TCP for any other host
  bool has_logged_ = false;
  std::set<FabricRoute> routes_;
  std::string summary_;
  bool has_warned_about_tcp_ = false;
};

}  // namespace gossamer
