// Renders a LiveRun as JSON, Prometheus metrics and HTML charts. docs/reference/monitoring.md documents the
// keys and metric names.
//
// All functions are pure.
#pragma once

#include <string>

#include "runtime/monitoring/dashboard/live_run.h"

namespace gossamer {

// Returns the run's metadata and graph layout. The layout is expensive for large irregular graphs.
std::string run_json(const LiveRun& run);
std::string state_json(const LiveRun& run, Time now);
std::string events_json(const LiveRun& run);

std::string metrics_text(const LiveRun& run, Time now);

// Returns the static page, which loads all of its data from /events.
std::string dashboard_html();

// Returns the loss, accuracy and consensus distance charts. They require report.css and report.js.
std::string charts_html(const LiveRun& run);

}  // namespace gossamer
