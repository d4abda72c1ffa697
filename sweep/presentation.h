// Builds publication figures and tables from sweep results.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/figure.h"
#include "sweep/results.h"
#include "sweep/sweep_file.h"

namespace gossamer::sweep {

// Returns one figure for each x axis in `spec`. Grid axes that `spec` does not use get one panel per value.
std::vector<Figure> make_figures(const SweepFile& file, const FigureSpec& spec,
                                 const std::vector<CellResult>& cells);

// Formats a table whose rows are the values of one axis and whose columns are combinations of other axes,
// with one header row per column axis. The LaTeX version shows the best value of each column in bold.
std::string table_tex(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);
std::string table_text(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);
std::string table_csv(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);

// Writes the requested figures (SVG, CSV, and PDF if rsvg-convert is installed) and tables (LaTeX, text, CSV)
// to `directory`. Returns a warning, or an empty string.
Result<std::string> write_presentation(SweepFile file, const std::string& directory,
                                       const std::vector<CellResult>& cells,
                                       const std::vector<Summary>& rows);

}  // namespace gossamer::sweep
