// Figures and tables for papers, from the results of a sweep.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/figure.h"
#include "sweep/results.h"
#include "sweep/sweep_file.h"

namespace gossamer::sweep {

// One figure for each x axis that the specification names.  Axes of the grid that it does not use have a
// panel for each of their values.
std::vector<Figure> make_figures(const SweepFile& file, const FigureSpec& spec,
                                 const std::vector<CellResult>& cells);

// Rows are the values of one axis, columns the combinations of others, with a line of headings for each of
// these axes.  In LaTeX the best of a column is bold.
std::string table_tex(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);
std::string table_text(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);
std::string table_csv(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows);

// Writes all that the file asks for into `folder`: SVG, with rsvg-convert also PDF, and CSV; LaTeX, text and
// CSV. Returns a sentence if there is something to say.
Result<std::string> write_presentation(SweepFile file, const std::string& directory,
                                       const std::vector<CellResult>& cells,
                                       const std::vector<Summary>& rows);

}  // namespace gossamer::sweep
