#include "sweep/page.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "runtime/report/chart.h"
#include "runtime/report/html.h"
#include "base/text.h"
#include "sweep/cells.h"
#include "sweep/presentation.h"

namespace gossamer::sweep {
namespace {

constexpr std::size_t kLinesMax = 2 * kColours;  // more could not be told apart

std::string table(const SweepFile& file, const std::vector<Summary>& rows, bool classes) {
  std::string out = "<div class=\"scroll\"><table><thead><tr>";
  const SummaryTable table = summary_table(file, rows, classes);
  for (const std::string& name : table.head)
    out += fmt::format(
        "<th{}>{}</th>",
        &name - table.head.data() < static_cast<std::ptrdiff_t>(table.names) ? " class=\"t\"" : "",
        escape_html(name));
  out += "</tr></thead><tbody>\n";
  for (std::size_t r = 0; r < rows.size(); ++r) {
    out += "<tr>";
    for (std::size_t c = 0; c < table.lines[r].size(); ++c)
      out += fmt::format("<td{}>{}</td>", c < table.names ? " class=\"t\"" : "",
                         table.lines[r][c] == "-" ? "\u2013" : escape_html(table.lines[r][c]));
    out += "</tr>\n";
  }
  return out + "</tbody></table></div>\n";
}

Line edge(const FigureLine& line, double FigurePoint::*value) {
  Line edge;
  for (const FigurePoint& point : line.points)
    if (std::isfinite(point.*value)) edge.push_back({point.x, point.*value});
  return edge;
}

// One chart for each panel, with the figures of the three x axes as its plots.
std::string charts(const SweepFile& file, const FigureSpec& wanted, const std::vector<CellResult>& cells) {
  FigureSpec spec = wanted;
  spec.kind = "lines";
  spec.x = {"steps", "time", "bytes"};  // in the order of kAgainst
  const std::vector<Figure> figures = make_figures(file, spec, cells);
  std::string out;
  for (std::size_t p = 0; p < figures[0].panels.size(); ++p) {
    Chart chart{.title = figures[0].panels[p].title.empty() ? figures[0].y_title : figures[0].panels[p].title,
                .explanation = figures[0].panels[p].title.empty() ? "" : figures[0].y_title,
                .unit = figures[0].y_unit,
                .log = figures[0].y_log};
    for (std::size_t x = 0; x < figures.size(); ++x) {
      const std::vector<FigureLine>& lines = figures[x].panels[p].lines;
      for (std::size_t l = 0; l < std::min(lines.size(), kLinesMax); ++l) {
        ChartLine line{
            .name = lines[l].name, .colour = static_cast<int>(l), .line = edge(lines[l], &FigurePoint::y)};
        if (line.line.empty()) continue;
        line.low = edge(lines[l], &FigurePoint::low);
        line.high = edge(lines[l], &FigurePoint::high);
        if (chart.log)
          for (const auto& part : {&line.line, &line.low, &line.high})
            std::erase_if(*part, [](const Point& point) { return point.y <= 0; });
        if (line.low.size() != line.high.size()) line.low = line.high = {};
        if (!line.line.empty()) chart.plots[x].lines.push_back(std::move(line));
      }
    }
    out += chart_figure(chart, 100);
  }
  return out;
}

}  // namespace

std::string sweep_page(const SweepFile& file, const std::vector<CellResult>& cells,
                       const std::vector<Summary>& rows, const std::vector<std::string>& warnings) {
  const bool classes = has_classes(cells);
  std::string main = "<h2>Results</h2>" + table(file, rows, classes);
  main += fmt::format("<p class=\"note\">Means of {} seeds, and their {:g} % confidence intervals.</p>",
                      file.seeds.count, 100 * file.compare.confidence);
  if (!file.figures.empty()) {
    const std::vector<Variant>& variants = file.grid[file.figures[0].line].variants;
    std::vector<LegendEntry> legend;
    for (std::size_t l = 0; l < std::min(variants.size(), kLinesMax); ++l)
      legend.push_back({variants[l].name, static_cast<int>(l)});
    FigureSpec spec = file.figures[0];
    main += "<section class=\"cmp\">" + axis_bar(legend);
    std::vector<std::string> measures = {"loss", "consensus_distance"};
    if (classes) measures.insert(measures.begin(), {"accuracy", "own_accuracy"});
    for (const std::string& y : measures) {
      spec.y = y;
      main += "<div class=\"charts\">" + charts(file, spec, cells) + "</div><br>\n";
    }
    if (variants.size() > kLinesMax)
      main +=
          fmt::format("<p class=\"note\">The charts show the first {} of {} values; results.csv has all.</p>",
                      kLinesMax, variants.size());
    main += "</section>\n";
  }
  std::string notes;
  for (const Summary& row : rows)
    if (!row.missing.empty())
      notes +=
          fmt::format("<li>{}: {}</li>\n", escape_html(words_for(file, row.at)), escape_html(row.missing));
  for (const std::string& warning : warnings) notes += fmt::format("<li>{}</li>\n", escape_html(warning));
  if (!notes.empty()) main += "<h2>Notes</h2><ul>" + notes + "</ul>\n";
  return html_page(
      file.name,
      fmt::format("<p class=\"sub\">{} runs</p>", std::ranges::count(cells, "", &CellResult::missing)), main);
}

}  // namespace gossamer::sweep
