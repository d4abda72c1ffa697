// Reads and writes summary.json, the results of a run. docs/reference/monitoring.md describes the keys.
// Thread-safe.
#pragma once

#include <span>
#include <string>
#include <string_view>
#include <utility>

#include "base/result.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// Derives the traffic, time, throughput and consensus distance of `summary` from its `peers` and
// `parameters`. `batch_size` is per peer, or 0 if unknown. `first_step` is the step at which the run started
// or resumed. `run_seconds` is the duration of a run that may be older than all of its peers.
void compute_totals(RunSummary& summary, std::size_t batch_size, std::uint64_t first_step,
                    double run_seconds = 0);

// Returns indented, newline-terminated JSON with a fixed key order. Non-finite numbers become null.
std::string to_json(const RunSummary& summary);

// Serializes several runs as [{"name": ..., "summary": {...}}, ...].
std::string to_json(std::span<const std::pair<std::string, RunSummary>> runs);

// Ignores unknown keys and keeps the defaults for missing ones. Rejects wrong types and other format
// versions.
Result<RunSummary> parse_summary(std::string_view json);

// Replaces the file atomically.
Result<> write_summary(const std::string& path, const RunSummary& summary);
Result<RunSummary> read_summary(const std::string& path);

}  // namespace gossamer
