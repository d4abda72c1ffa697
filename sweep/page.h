// Renders a sweep's HTML report: a summary table and curves with confidence intervals.
#pragma once

#include <string>
#include <vector>

#include "sweep/results.h"
#include "sweep/sweep_file.h"

namespace gossamer::sweep {

std::string sweep_page(const SweepFile& file, const std::vector<CellResult>& cells,
                       const std::vector<Summary>& rows, const std::vector<std::string>& warnings);

}  // namespace gossamer::sweep
