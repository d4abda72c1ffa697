// The live dashboard of a run.
//
//   /         HTML page             /state    current state as JSON
//   /metrics  Prometheus metrics    /events   server-sent events for the page
//
// The metrics aggregator serves it from a background thread. A peer that takes over as aggregator reuses the
// port if possible. kWatchFile in the output directory records the address.
//
// A client needs one of two tokens: the run's own, which the log and kWatchFile contain, or the user's.
#pragma once

#include <string>

#include "base/log.h"
#include "base/result.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/collector/run_observer.h"

namespace gossamer {

// The contents of kWatchFile.
struct DashboardAddress {
  std::string host;      // host name
  std::string address;   // host:port
  std::string token;     // valid only for this run
  bool loopback = true;  // reachable only from `host`

  std::string url() const { return "http://" + address + "/?token=" + token; }
};
Result<DashboardAddress> read_dashboard_address(const std::string& directory);

// Returns the user's access token. It is derived from the key and is the same for all runs, so it must not be
// logged. Errors: those of load_key().
Result<std::string> dashboard_token();

// Validates the value of `report.watch`.
Result<> check_dashboard_setting(const std::string& setting);

// Returns a factory for ReporterSetup::observe that creates the dashboard. The URL is logged after two
// seconds of training. If the dashboard cannot start, training continues with a warning. `log` must outlive
// the observers.
MakeObservers dashboard_observers(const std::string& setting, Log& log);

}  // namespace gossamer
