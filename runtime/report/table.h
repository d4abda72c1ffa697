// Runs side by side, as text for a terminal.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "runtime/metrics/records.h"

namespace gossamer {

// One row per run: its name, accuracy, loss, bytes per peer, their ratio to all-reduce, and wall time.
// Accuracy and loss are those of the mean model, or of the hub's model if the algorithm has a hub.
std::string comparison_text(const std::vector<std::pair<std::string, RunSummary>>& runs);

// Any table: the first column is aligned left, the others right.  REQUIRES: every row is as long as `head`.
std::string text_table(const std::vector<std::string>& head,
                       const std::vector<std::vector<std::string>>& rows);

}  // namespace gossamer
