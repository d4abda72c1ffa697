// Plain-text tables for the terminal.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// Returns one row per run with accuracy, consensus distance, loss, traffic and wall time. For algorithms with
// a parameter server, its model takes the place of the averaged model.
std::string comparison_text(const std::vector<std::pair<std::string, RunSummary>>& runs);

// Left-aligns the first column and right-aligns the others. REQUIRES: every row is as long as `head`.
std::string text_table(const std::vector<std::string>& head,
                       const std::vector<std::vector<std::string>>& rows);

}  // namespace gossamer
