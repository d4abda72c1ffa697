// summary.json: the results of a run. docs/report.md explains every key.
//
// Any thread may call these functions.
#pragma once

#include <span>
#include <string>
#include <string_view>
#include <utility>

#include "base/result.h"
#include "runtime/metrics/records.h"

namespace gossamer {

// Indented JSON that ends with a line break.  The order of the keys is fixed, and a number that is not finite
// is null.
std::string to_json(const RunSummary& summary);

// [{"name": ..., "summary": {...}}...]
std::string to_json(std::span<const std::pair<std::string, RunSummary>> runs);

// Ignores unknown keys and keeps the defaults of missing ones.  A value of the wrong type or another
// "version" is an error.
Result<RunSummary> parse_summary(std::string_view json);

// Atomic: a reader sees the whole file or none.
Result<> write_summary(const std::string& path, const RunSummary& summary);
Result<RunSummary> read_summary(const std::string& path);

}  // namespace gossamer
