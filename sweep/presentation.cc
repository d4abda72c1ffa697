#include "sweep/presentation.h"

#include <fmt/format.h>
#include <sys/wait.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <numeric>
#include <set>

#include "base/file.h"
#include "runtime/monitor/output_dir.h"
#include "runtime/report/table.h"
#include "base/text.h"

namespace gossamer::sweep {
namespace {

struct Measure {
  std::string_view title;
  Unit unit = Unit::number;
  bool log = false;
  bool more_is_better = false;
  Interval Summary::*summary = nullptr;
};

// In the order of kMeasures.
const Measure& measure(std::string_view name) {
  static constexpr Measure kAll[] = {
      {"steps of each peer", Unit::count, false, false, &Summary::steps},
      {"time", Unit::seconds, false, false, &Summary::seconds},
      {"bytes sent by each peer", Unit::bytes, false, false, &Summary::bytes},
      {"accuracy of the mean model", Unit::fraction, false, true, &Summary::accuracy},
      {"accuracy of the peers' own models", Unit::fraction, false, true, &Summary::own_accuracy},
      {"test loss of the mean model", Unit::number, false, false, &Summary::loss},
      {"training loss", Unit::number, false, false, &Summary::train_loss},
      {"consensus distance", Unit::number, true, false, &Summary::consensus_distance},
      {"difference to the value of `compare` over pairs of equal seeds", Unit::fraction, false, true,
       &Summary::difference}};
  static_assert(std::size(kAll) == std::size(kMeasures));
  return kAll[std::ranges::find(kMeasures, name) - std::begin(kMeasures)];
}

// The difference is one of accuracies, or of losses if there are no classes.
Measure measure_of(const TableSpec& spec, const std::vector<Summary>& rows) {
  Measure what = measure(spec.value);
  const auto judged = [](const Summary& row) { return std::isfinite(row.accuracy.mean); };
  if (what.summary == &Summary::difference && std::ranges::none_of(rows, judged))
    what.unit = Unit::number, what.more_is_better = false;
  return what;
}

bool shows(const Shown& only, const std::vector<std::size_t>& at) {
  for (std::size_t a = 0; a < only.size(); ++a)
    if (!only[a].empty() && std::ranges::find(only[a], at[a]) == only[a].end()) return false;
  return true;
}

// The values of an axis that are shown.
std::vector<std::size_t> values_of(const SweepFile& file, const Shown& only, std::size_t axis) {
  if (axis < only.size() && !only[axis].empty()) return only[axis];
  std::vector<std::size_t> all(file.grid[axis].variants.size());
  std::iota(all.begin(), all.end(), std::size_t{0});
  return all;
}

// A value in a heading.  The name of the axis is left out if its values speak for themselves: "IID", but
// "peers 8".
std::string heading_of(const SweepFile& file, std::size_t axis, std::size_t value) {
  const auto needs_name = [](const Variant& variant) {
    char* end = nullptr;
    std::strtod(variant.name.c_str(), &end);
    constexpr std::string_view kVague[] = {"", "none", "auto", "true", "false", "yes", "no", "on", "off"};
    return *end == '\0' || std::ranges::find(kVague, variant.name) != std::end(kVague);
  };
  const std::string& name = file.grid[axis].variants[value].name;
  const bool vague = std::ranges::any_of(file.grid[axis].variants, needs_name);
  return vague ? fmt::format("{} {}", file.grid[axis].name, name) : name;
}

// The values of the axes that are not in `used`, in words: "IID, peers 16".
std::string others(const SweepFile& file, const Shown& only, const std::vector<std::size_t>& at,
                   std::initializer_list<std::size_t> used) {
  std::string words;
  for (std::size_t a = 0; a < at.size(); ++a)
    if (has_several(file, only, a) && std::ranges::find(used, a) == used.end())
      words += (words.empty() ? "" : ", ") + heading_of(file, a, at[a]);
  return words;
}

// How many panels are in a row, so that each row or group of rows belongs to one value of the outer axes.
std::size_t panels_across(const SweepFile& file, const FigureSpec& spec) {
  for (std::size_t a = file.grid.size(); a-- > 0;) {
    if (a == spec.line || (spec.kind == "dots" && a == spec.row) || !has_several(file, spec.only, a) ||
        (spec.kind == "scatter" && a != spec.panel))
      continue;
    const std::size_t count = values_of(file, spec.only, a).size();
    return count <= 3 ? count : count % 3 != 0 && count % 2 == 0 ? 2 : 3;
  }
  return 1;
}

// Whether one line of a panel, or one point, is so much shorter than another that a linear axis would squeeze
// it.
bool needs_log(const Figure& figure) {
  constexpr double kFar = 10;
  return std::ranges::any_of(figure.panels, [&](const FigurePanel& panel) {
    double least = std::numeric_limits<double>::infinity(), most = 0;
    for (const FigureLine& line : panel.lines)
      for (const FigurePoint& point : line.points) {
        if (figure.kind == Figure::Kind::lines && &point != &line.points.back()) continue;
        if (point.x > 0) least = std::min(least, point.x), most = std::max(most, point.x);
      }
    return most >= kFar * least;
  });
}

FigurePoint point_of(const std::vector<const TrialPoint*>& runs, std::string_view x, std::string_view y,
                     bool spread_x, double confidence) {
  std::vector<double> xs, ys;
  for (const TrialPoint* point : runs) {
    xs.push_back(value_of(*point, x));
    ys.push_back(value_of(*point, y));
  }
  const Interval at_x = interval_of(xs, confidence), at_y = interval_of(ys, confidence);
  const Interval& spread = spread_x ? at_x : at_y;
  FigurePoint point{at_x.mean, at_y.mean, spread.mean - spread.half, spread.mean + spread.half};
  if (measure(spread_x ? x : y).unit == Unit::fraction && std::isfinite(spread.half)) {
    point.low = std::max(point.low, 0.0);
    point.high = std::min(point.high, 1.0);
  }
  return point;
}

// Escapes what LaTeX would take for a command.
std::string tex_text(std::string_view text) {
  std::string escaped;
  for (const char c : text) {
    if (std::string_view("&%$#_{}").find(c) != std::string_view::npos) escaped += '\\';
    if (c == '\\' || c == '~' || c == '^')
      escaped += fmt::format("\\char{} ", static_cast<int>(c));
    else
      escaped += c;
  }
  return escaped;
}

struct Grid {
  std::vector<std::size_t> axes;                  // whose values are across
  std::vector<std::vector<std::size_t>> columns;  // their values, in ascending order
  std::vector<std::size_t> names;                 // of the rows: values of their axis
  std::vector<std::vector<const Summary*>> rows;  // by name, then by column; null: there is none
};

Grid grid_of(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows) {
  Grid grid{.axes = across(file, spec), .names = values_of(file, spec.only, spec.rows)};
  const auto column_of = [&](const Summary& row) {
    std::vector<std::size_t> column;
    for (const std::size_t axis : grid.axes) column.push_back(row.at[axis]);
    return column;
  };
  std::set<std::vector<std::size_t>> columns;
  for (const Summary& row : rows)
    if (shows(spec.only, row.at)) columns.insert(column_of(row));
  grid.columns.assign(columns.begin(), columns.end());
  grid.rows.assign(grid.names.size(), std::vector<const Summary*>(grid.columns.size()));
  for (const Summary& row : rows) {
    if (!shows(spec.only, row.at)) continue;
    const auto name = std::ranges::find(grid.names, row.at[spec.rows]) - grid.names.begin();
    const auto column = std::ranges::find(grid.columns, column_of(row)) - grid.columns.begin();
    grid.rows[static_cast<std::size_t>(name)][static_cast<std::size_t>(column)] = &row;
  }
  return grid;
}

// A heading over neighbouring columns.
struct Heading {
  std::string text;
  std::size_t columns = 0;
};

// A line for each axis that is across.  Only the last one has a heading for each column.
std::vector<std::vector<Heading>> headings(const SweepFile& file, const TableSpec& spec, const Grid& grid) {
  if (grid.axes.empty()) return {{{spec.value, 1}}};
  std::vector<std::vector<Heading>> lines(grid.axes.size());
  for (std::size_t l = 0; l < lines.size(); ++l)
    for (std::size_t c = 0; c < grid.columns.size(); ++c) {
      const auto& column = grid.columns[c];
      const auto upto = static_cast<std::ptrdiff_t>(l) + 1;
      if (l + 1 < lines.size() && c > 0 &&
          std::equal(column.begin(), column.begin() + upto, grid.columns[c - 1].begin()))
        ++lines[l].back().columns;
      else
        lines[l].push_back({heading_of(file, grid.axes[l], column[l]), 1});
    }
  return lines;
}

// Simulated times and bytes hardly differ between seeds.  Narrower intervals, as a part of the mean, are not
// shown.
constexpr double kLeastSpread = 0.005;

std::string value_text(const Interval& value, const Measure& measure, std::string_view plus_minus) {
  if (!std::isfinite(value.mean)) return "";
  if (measure.unit == Unit::bytes || measure.unit == Unit::seconds) {
    const auto text = measure.unit == Unit::bytes ? format_bytes : format_duration;
    const bool spread = value.half >= kLeastSpread * value.mean;
    return text(value.mean) + (spread ? fmt::format("{}{}", plus_minus, text(value.half)) : "");
  }
  const double factor = measure.unit == Unit::fraction ? 100 : 1;
  const int digits = measure.unit == Unit::fraction ? 1 : measure.unit == Unit::count ? 0 : 3;
  std::string text = measure.summary == &Summary::difference
                         ? fmt::format("{:+.{}f}", factor * value.mean, digits)
                         : fmt::format("{:.{}f}", factor * value.mean, digits);
  if (std::isfinite(value.half)) text += fmt::format("{}{:.{}f}", plus_minus, factor * value.half, digits);
  return text;
}

// The mean model hides how bad the peers' own models are.
constexpr double kPeersApart = 0.05;
bool peers_are_apart(const Summary& row, const Measure& what) {
  const bool judges = what.summary == &Summary::accuracy || row.reaches_accuracy;
  return judges && row.own_accuracy.mean < row.accuracy.mean - kPeersApart;
}

// The signs at the value of a cell.
std::string signs_of(const Summary& row, const Measure& what, bool tex) {
  std::string signs = row.ended_early ? "*" : "";
  if (!row.own.empty()) signs += tex ? "\\dagger" : "†";
  if (peers_are_apart(row, what)) signs += tex ? "\\ddagger" : "‡";
  return signs.empty() || !tex ? signs : "$^{" + signs + "}$";
}

// What a sign beside the value of some cells means.
struct Note {
  std::string_view sign, tex;
  std::string text;
};

// In the order of their signs; each only if a cell has it.
std::vector<Note> notes_of(const SweepFile& file, const TableSpec& spec, const Grid& grid,
                           const Measure& what) {
  bool ended_early = false, unknown = false, missing = false, apart = false, unreached = false;
  std::set<std::string> own;
  for (const auto& row : grid.rows)
    for (const Summary* cell : row) {
      missing |= cell == nullptr || !cell->missing.empty();
      unreached |= cell != nullptr && cell->unreached;
      if (cell == nullptr || !cell->missing.empty()) continue;
      ended_early |= cell->ended_early;
      if (!cell->own.empty()) own.insert(cell->own);
      apart |= peers_are_apart(*cell, what);
      unknown |=
          spec.at && what.summary != &Summary::difference && !std::isfinite((cell->*what.summary).mean);
    }
  std::vector<Note> notes;
  if (ended_early)
    notes.push_back(
        {"*", "$^*$", fmt::format("ended before {}, and is shown at its end", moment_text(*spec.at))});
  for (const std::string& one : own) notes.push_back({"†", "$^\\dagger$", one});
  if (apart)
    notes.push_back({"‡", "$^\\ddagger$",
                     fmt::format("the peers' own models are worse by more than {:g} points, see own_accuracy",
                                 100 * kPeersApart)});
  if (unreached)
    notes.push_back({"-", "--", fmt::format("not every seed reaches {}", moment_text(*spec.at))});
  if (unknown)
    notes.push_back(
        {"-", "--",
         fmt::format(
             "{}{}",
             file.simulated
                 ? fmt::format("not evaluated before {}, so take more `points`", moment_text(*spec.at))
                 : "evaluated only at the end of real runs; own_accuracy and train_loss have a curve",
             missing ? "; or there is no result" : "")});
  return notes;
}

// Whether rsvg-convert has made a PDF; -1: there is no such program.
int make_pdf(const std::string& svg, const std::string& pdf) {
  const auto quoted = [](const std::string& path) {
    std::string text = "'";
    for (const char c : path) text += c == '\'' ? "'\\''" : std::string(1, c);
    return text + "'";
  };
  const int status =
      std::system(fmt::format("rsvg-convert -f pdf -o {} {} 2>/dev/null", quoted(pdf), quoted(svg)).c_str());
  if (WIFEXITED(status) && WEXITSTATUS(status) == 127) return -1;
  return status == 0;
}

// As many points of each run, where `y` was evaluated.  Runs with different paces are compared at equal times
// or bytes, not at equal steps.
std::vector<std::vector<TrialPoint>> abreast(std::span<const CellResult> runs, const std::string& x,
                                             const std::string& y) {
  std::vector<std::vector<TrialPoint>> whole, curves;
  std::size_t count = std::numeric_limits<std::size_t>::max();
  for (const CellResult& run : runs) {
    std::vector<TrialPoint>& known = whole.emplace_back();
    std::ranges::copy_if(run.points, std::back_inserter(known),
                         [&](const TrialPoint& point) { return std::isfinite(value_of(point, y)); });
    count = std::min(count, known.size());
  }
  if (count == 0) return {};
  double shortest = std::numeric_limits<double>::infinity();
  for (const std::vector<TrialPoint>& run : whole) {
    curves.emplace_back(run.begin(), run.begin() + static_cast<std::ptrdiff_t>(count) - 1);
    curves.back().push_back(run.back());
    shortest = std::min(shortest, value_of(run.back(), x));
  }
  if (x == "steps") return curves;
  for (std::size_t p = 1; p < count; ++p) {
    double mean = 0, most = 0;
    for (const auto& curve : curves) {
      mean += value_of(curve[p], x) / static_cast<double>(curves.size());
      most = std::max(most, value_of(curve[p], x));
    }
    if (most <= 1.001 * mean) continue;
    for (std::size_t i = 0; i < curves.size(); ++i)
      if (const auto point = point_at(whole[i], {x, std::min(mean, shortest)})) curves[i][p] = *point;
  }
  return curves;
}

}  // namespace

std::vector<Figure> make_figures(const SweepFile& file, const FigureSpec& spec,
                                 const std::vector<CellResult>& cells) {
  const bool dots = spec.kind == "dots", lines = spec.kind == "lines", scatter = spec.kind == "scatter";
  std::vector<Figure> figures;
  for (const std::string& x_name : spec.x) {
    const Measure &x = measure(x_name), &y = measure(spec.y);
    Figure& figure = figures.emplace_back();
    figure.kind = lines ? Figure::Kind::lines : dots ? Figure::Kind::dots : Figure::Kind::scatter;
    figure.x_title = x.title;
    figure.x_unit = x.unit;
    figure.x_log = x.log;
    figure.y_title = dots ? file.grid[spec.row].name : std::string(y.title);
    figure.y_unit = dots ? Unit::number : y.unit;
    figure.y_log = !dots && y.log;
    figure.y_range = spec.y_range;
    figure.across = panels_across(file, spec);
    const std::vector<std::size_t> rows = values_of(file, spec.only, spec.row);
    if (dots)
      for (const std::size_t row : rows) figure.rows.push_back(file.grid[spec.row].variants[row].name);
    std::map<std::string, std::size_t> panels;
    for (std::size_t begin = 0, end = 0; begin < cells.size(); begin = end) {
      const std::vector<std::size_t>& at = cells[begin].at;
      bool complete = true;
      for (end = begin; end < cells.size() && cells[end].at == at; ++end)
        complete &= cells[end].missing.empty();
      if (!shows(spec.only, at)) continue;
      const std::string title = spec.panel ? heading_of(file, *spec.panel, at[*spec.panel])
                                : scatter  ? ""
                                : dots     ? others(file, spec.only, at, {spec.line, spec.row})
                                           : others(file, spec.only, at, {spec.line});
      const auto [panel, added] = panels.emplace(title, panels.size());
      if (added) {
        figure.panels.push_back({.title = title});
        const bool one = dots && spec.line == spec.row;
        for (std::size_t v = 0; v < (one ? 1 : file.grid[spec.line].variants.size()); ++v)
          figure.panels.back().lines.push_back({.name = one ? "" : heading_of(file, spec.line, v)});
      }
      if (!complete) continue;
      const std::size_t line = dots && spec.line == spec.row ? 0 : at[spec.line];
      const auto curves = abreast(std::span(cells).subspan(begin, end - begin), lines ? x_name : "steps",
                                  dots ? x_name : spec.y);
      const std::size_t points = curves.empty() ? 0 : curves.front().size();
      for (std::size_t p = lines || points == 0 ? 0 : points - 1; p < points; ++p) {
        std::vector<const TrialPoint*> runs;
        for (const auto& curve : curves) runs.push_back(&curve[p]);
        FigurePoint point = point_of(runs, x_name, spec.y, dots, file.compare.confidence);
        if (dots) point.y = static_cast<double>(std::ranges::find(rows, at[spec.row]) - rows.begin());
        if (scatter) point.low = point.high = kUnknown, point.name = others(file, spec.only, at, {spec.line});
        figure.panels[panel->second].lines[line].points.push_back(point);
      }
    }
    if (spec.x_scale != "auto")
      figure.x_log = spec.x_scale == "log";
    else
      figure.x_log |= !dots && needs_log(figure);
  }
  return figures;
}

std::string table_tex(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows) {
  const Grid grid = grid_of(file, spec, rows);
  const Measure what = measure_of(spec, rows);
  const bool has_best = what.summary != &Summary::steps;
  // Nothing is the best that is worse than what it is compared with.
  std::vector<double> best(grid.columns.size(), what.summary == &Summary::difference ? 0 : kUnknown);
  for (const auto& row : grid.rows)
    for (std::size_t c = 0; c < row.size(); ++c) {
      const double mean = row[c] ? (row[c]->*what.summary).mean : kUnknown;
      if (std::isfinite(mean) && !(what.more_is_better ? mean <= best[c] : mean >= best[c])) best[c] = mean;
    }
  const bool narrow = what.unit == Unit::bytes || what.unit == Unit::seconds;
  std::string text = fmt::format(
      "% {}{}{}, mean and {:g} % confidence interval{} over {} seeds.  Needs \\usepackage{{booktabs}}.\n",
      what.title, what.unit == Unit::fraction ? " in %" : "", spec.at ? " at " + moment_text(*spec.at) : "",
      100 * file.compare.confidence, narrow ? fmt::format(" (if wider than {:g} %)", 100 * kLeastSpread) : "",
      file.seeds.count);
  for (const Note& note : notes_of(file, spec, grid, what))
    text += fmt::format("% For the caption: {} {}.\n", note.tex, tex_text(note.text));
  text += fmt::format("\\begin{{tabular}}{{l{}}}\n\\toprule\n", std::string(grid.columns.size(), 'r'));
  const auto lines = headings(file, spec, grid);
  for (std::size_t l = 0; l + 1 < lines.size(); ++l) {
    std::string rules;
    std::size_t column = 2;
    for (const Heading& heading : lines[l]) {
      text += fmt::format(" & \\multicolumn{{{}}}{{c}}{{{}}}", heading.columns, tex_text(heading.text));
      rules += fmt::format("\\cmidrule(lr){{{}-{}}}", column, column + heading.columns - 1);
      column += heading.columns;
    }
    text += " \\\\\n" + rules + "\n";
  }
  text += tex_text(file.grid[spec.rows].name);
  for (const Heading& heading : lines.back()) text += " & " + tex_text(heading.text);
  text += " \\\\\n\\midrule\n";
  for (std::size_t r = 0; r < grid.rows.size(); ++r) {
    text += tex_text(file.grid[spec.rows].variants[grid.names[r]].name);
    for (std::size_t c = 0; c < grid.columns.size(); ++c) {
      const Interval value = grid.rows[r][c] ? grid.rows[r][c]->*what.summary : Interval{};
      const std::string shown = tex_text(value_text(value, what, "@"));
      std::string cell = shown.empty() ? "--" : shown;
      if (const std::size_t sign = cell.find('@'); sign != std::string::npos)
        cell.replace(sign, 1, " $\\pm$ ");
      text += " & " + (has_best && value.mean == best[c] ? "\\textbf{" + cell + "}" : cell);
      if (!shown.empty()) text += signs_of(*grid.rows[r][c], what, true);
    }
    text += " \\\\\n";
  }
  return text + "\\bottomrule\n\\end{tabular}\n";
}

std::string table_text(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows) {
  const Grid grid = grid_of(file, spec, rows);
  const Measure what = measure_of(spec, rows);
  std::vector<std::vector<std::string>> lines;
  for (const std::vector<Heading>& line : headings(file, spec, grid)) {
    lines.push_back({""});
    for (const Heading& heading : line) {
      lines.back().push_back(heading.text);
      lines.back().resize(lines.back().size() + heading.columns - 1);
    }
  }
  lines.back().front() = file.grid[spec.rows].name;
  for (std::size_t r = 0; r < grid.rows.size(); ++r) {
    lines.push_back({file.grid[spec.rows].variants[grid.names[r]].name});
    for (const Summary* row : grid.rows[r]) {
      const std::string shown = row ? value_text(row->*what.summary, what, " ± ") : "";
      lines.back().push_back(shown.empty() ? "-" : shown + signs_of(*row, what, false));
    }
  }
  const std::vector<std::string> head = std::move(lines.front());
  lines.erase(lines.begin());
  std::string text = text_table(head, lines);
  // The line below the first headings belongs below the last ones.
  const auto line_end = [&](std::size_t from) { return text.find('\n', from) + 1; };
  const std::size_t rule = line_end(0), next = line_end(rule);
  std::size_t names = next;
  for (std::size_t l = 1; l < grid.axes.size(); ++l) names = line_end(names);
  std::rotate(text.begin() + static_cast<std::ptrdiff_t>(rule),
              text.begin() + static_cast<std::ptrdiff_t>(next),
              text.begin() + static_cast<std::ptrdiff_t>(names));
  const std::vector<Note> notes = notes_of(file, spec, grid, what);
  for (const Note& note : notes)
    text += fmt::format("{}{} {}\n", &note == &notes.front() ? "\n" : "", note.sign, note.text);
  return text;
}

std::string table_csv(const SweepFile& file, const TableSpec& spec, const std::vector<Summary>& rows) {
  const Grid grid = grid_of(file, spec, rows);
  const Measure what = measure_of(spec, rows);
  std::string text = csv_field(file.grid[spec.rows].name);
  for (const std::vector<std::size_t>& column : grid.columns) {
    std::string name = grid.axes.empty() ? spec.value : "";
    for (std::size_t a = 0; a < grid.axes.size(); ++a)
      name += (a > 0 ? ", " : "") + heading_of(file, grid.axes[a], column[a]);
    text += fmt::format(",{},{}", csv_field(name), csv_field(name + " interval"));
  }
  text += "\n";
  for (std::size_t r = 0; r < grid.rows.size(); ++r) {
    text += csv_field(file.grid[spec.rows].variants[grid.names[r]].name);
    for (const Summary* row : grid.rows[r]) {
      const Interval value = row ? row->*what.summary : Interval{};
      text += fmt::format(",{},{}", csv_field(value.mean), csv_field(value.half));
    }
    text += "\n";
  }
  return text;
}

Result<std::string> write_presentation(SweepFile file, const std::string& directory,
                                       const std::vector<CellResult>& cells,
                                       const std::vector<Summary>& rows) {
  if (!has_classes(cells)) {  // then loss is what can be shown
    for (FigureSpec& figure : file.figures)
      if (figure.y == "accuracy") figure.y = "loss";
    for (TableSpec& table : file.tables)
      if (table.value == "accuracy") table.value = "loss";
  }
  std::string said;
  const auto write = [](const std::string& path, std::string_view text) {
    return write_file_atomically(path, text);
  };
  std::error_code ignored;  // those of another sweep file would be taken for these
  for (const char* old : {"/figures", "/tables"}) std::filesystem::remove_all(directory + old, ignored);
  if (!file.figures.empty()) GOSSAMER_TRY(make_output_directory(directory + "/figures"));
  for (std::size_t f = 0; f < file.figures.size(); ++f) {
    const std::vector<Figure> figures = make_figures(file, file.figures[f], cells);
    for (std::size_t i = 0; i < figures.size(); ++i) {
      const FigureSpec& spec = file.figures[f];
      const std::string what = spec.kind == "dots" ? spec.x[i] : spec.y + "-by-" + spec.x[i];
      const std::string path = fmt::format("{}/figures/{}-{}", directory, f + 1, what);
      GOSSAMER_TRY(write(path + ".svg", figure_svg(figures[i])));
      GOSSAMER_TRY(write(path + ".csv", figure_csv(figures[i])));
      const int pdf = make_pdf(path + ".svg", path + ".pdf");
      if (pdf < 1)
        said = pdf < 0 ? "no PDF of the figures, because there is no rsvg-convert (Debian: librsvg2-bin)"
                       : fmt::format("rsvg-convert could not make a PDF of {}.svg", path);
    }
  }
  if (!file.tables.empty()) GOSSAMER_TRY(make_output_directory(directory + "/tables"));
  for (std::size_t t = 0; t < file.tables.size(); ++t) {
    const TableSpec& spec = file.tables[t];
    const std::vector<Summary> shown = spec.at ? summarize(file, cut(cells, *spec.at)) : rows;
    std::string name = spec.value + (spec.at ? "-at-" + moment_text(*spec.at) : "");
    std::erase(name, '%');
    while (name.ends_with(' ')) name.pop_back();
    std::ranges::replace(name, ' ', '-');
    const std::string path = fmt::format("{}/tables/{}-{}", directory, t + 1, name);
    GOSSAMER_TRY(write(path + ".tex", table_tex(file, spec, shown)));
    GOSSAMER_TRY(write(path + ".txt", table_text(file, spec, shown)));
    GOSSAMER_TRY(write(path + ".csv", table_csv(file, spec, shown)));
  }
  return said;
}

}  // namespace gossamer::sweep
