// A LiveRun as text: JSON for the page and for programs, the format of Prometheus, and the charts of the
// report. docs/watching.md explains the keys and the names of the metrics.
//
// Pure functions; any thread may call them.
#pragma once

#include <string>

#include "runtime/dashboard/live_run.h"

namespace gossamer {

// What never changes, with the places of the peers in a drawing.  Takes long for large graphs without a
// pattern.
std::string run_json(const LiveRun& run);
std::string state_json(const LiveRun& run, Time now);
std::string events_json(const LiveRun& run);

std::string metrics_text(const LiveRun& run, Time now);

// Loss, accuracy and consensus distance, for a page with the style sheet and the script of the report.
std::string charts_html(const LiveRun& run);

}  // namespace gossamer
