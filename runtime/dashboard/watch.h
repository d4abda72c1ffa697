// Shows a run while it trains: a page for browsers, JSON for programs, metrics for Prometheus.
//
//   /         the page             /state     the same as JSON
//   /metrics  for Prometheus       /events    what the page follows (server-sent events)
//
// The recorder serves it, from a thread of its own.  If another peer becomes the recorder, that one does, at
// the same port if it can.  kWatchFile in the run's folder says where.
#pragma once

#include <string>

#include "base/log.h"
#include "base/result.h"
#include "runtime/monitor/output_dir.h"
#include "runtime/monitor/run_observer.h"

namespace gossamer {

// Where the page is: what kWatchFile holds.
struct DashboardAddress {
  std::string host;      // the machine
  std::string address;   // host:port
  bool loopback = true;  // only that machine can reach it
};
Result<DashboardAddress> read_dashboard_address(const std::string& directory);

// What readers of a page show if other machines can reach it.  It comes from the user's key, and is the same
// for all runs.  Errors: those of load_key().
Result<std::string> dashboard_token();

// Whether `setting`, the value of `report.watch`, can be used.  Errors: invalid_argument.
Result<> check_dashboard_setting(const std::string& setting);

// For ReporterSetup::observe: the page, and the progress for Kubeflow where its variables are set.  The log
// says where the page is, once the run has lasted for so long that a person may want to look.  If the page
// cannot be served, it says why, and the run goes on without it.  `log` outlives the observers.
MakeObservers dashboard_observers(const std::string& setting, Log& log);

}  // namespace gossamer
