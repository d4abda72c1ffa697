#include "runtime/monitoring/report/series.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <set>

namespace gossamer {
namespace {

constexpr std::size_t kMaxGridPoints = 240;

bool same_x_values(std::span<const PeerLine> lines) {
  const Line& first = lines.front().line;
  return std::all_of(lines.begin(), lines.end(), [&](const PeerLine& other) {
    return std::equal(first.begin(), first.end(), other.line.begin(), other.line.end(),
                      [](const Point& a, const Point& b) { return a.x == b.x; });
  });
}

// The x values at which the lines are compared.
std::vector<double> common_grid(std::span<const PeerLine> lines) {
  std::vector<double> grid;
  if (same_x_values(lines)) {
    for (const Point& point : lines.front().line) grid.push_back(point.x);
    return grid;
  }
  double low = lines.front().line.front().x;
  double high = low;
  std::size_t points = 2;
  for (const PeerLine& line : lines) {
    low = std::min(low, line.line.front().x);
    high = std::max(high, line.line.back().x);
    points = std::max(points, line.line.size());
  }
  points = std::min(points, kMaxGridPoints);
  for (std::size_t i = 0; i < points; ++i)
    grid.push_back(low + (high - low) * static_cast<double>(i) / static_cast<double>(points - 1));
  return grid;
}

}  // namespace

std::map<std::string, double> logged_values(const IntervalRecord& record) {
  std::map<std::string, double> values = record.scalars;
  values["test_loss"] = record.test_loss;
  values["accuracy"] = record.accuracy;
  for (const char* const bookkeeping : {"evaluation_seconds", "evaluation_bytes", "averaged_step"})
    values.erase(bookkeeping);
  std::erase_if(values, [](const auto& entry) { return !std::isfinite(entry.second); });
  return values;
}

double metric_of(const IntervalRecord& record, const std::string& metric) {
  if (metric == kLossMetric) return record.loss;
  if (metric == kConsensusMetric) return record.consensus_distance;
  if (metric == "test_loss") return record.test_loss;
  if (metric == "accuracy") return record.accuracy;
  const auto logged = record.scalars.find(metric);
  return logged == record.scalars.end() ? kUnknown : logged->second;
}

double progress(const IntervalRecord& record, XAxis x_axis) {
  if (x_axis == XAxis::seconds) return record.seconds;
  return static_cast<double>(x_axis == XAxis::step ? record.step : record.bytes_sent);
}

std::vector<PeerLine> peer_lines(std::span<const IntervalRecord> records, const std::string& metric,
                                 XAxis x_axis, bool positive, std::span<const Incident> incidents) {
  std::map<PeerId, std::vector<std::pair<Point, double>>> timed_points;
  for (const IntervalRecord& record : records) {
    if (record.excluded) continue;
    Point point{progress(record, x_axis), metric_of(record, metric)};
    if (metric == kLossMetric) point.weight = loss_weight_of(record);
    if (std::isfinite(point.x) && std::isfinite(point.y) && (!positive || point.y > 0))
      timed_points[record.peer].emplace_back(point, record.seconds);
  }
  std::map<PeerId, std::set<double>> join_times;
  for (const Incident& incident : incidents)
    if (incident.kind == Incident::Kind::join) join_times[incident.peer].insert(incident.seconds);
  std::vector<PeerLine> out;
  for (auto& [peer, points] : timed_points) {
    std::ranges::stable_sort(points, {}, [](const auto& timed) { return timed.first.x; });
    const std::set<double>& joins = join_times[peer];
    Line line;
    for (std::size_t i = 0; i < points.size(); ++i) {
      line.push_back(points[i].first);
      line.back().after_gap =
          i > 0 && joins.upper_bound(points[i - 1].second) != joins.upper_bound(points[i].second);
    }
    out.push_back({peer, std::move(line)});
  }
  return out;
}

Envelope envelope(std::span<const PeerLine> lines) {
  Envelope out;
  if (lines.empty()) return out;
  const std::vector<double> grid = common_grid(lines);
  struct Cell {
    double sum = 0;
    double weights = 0;
    double low = 0;
    double high = 0;
    std::size_t count = 0;
    void add(double y, double weight) {
      if (count == 0 || y < low) low = y;
      if (count == 0 || y > high) high = y;
      sum += weight * y;
      weights += weight;
      ++count;
    }
    double mean() const { return sum / weights; }
  };
  std::vector<Cell> cells(grid.size());
  const bool same = same_x_values(lines);
  for (const PeerLine& line : lines) {
    const Line& points = line.line;
    std::size_t next = 0;  // the first point at or after grid[i]
    for (std::size_t i = 0; i < grid.size(); ++i) {
      if (same) {
        cells[i].add(points[i].y, points[i].weight);
        continue;
      }
      while (next < points.size() && points[next].x < grid[i]) ++next;
      if (next == points.size()) break;
      if (points[next].x == grid[i]) {
        cells[i].add(points[next].y, points[next].weight);
      } else if (next > 0 && !points[next].after_gap) {
        const Point a = points[next - 1];
        const Point b = points[next];
        cells[i].add(a.y + (b.y - a.y) * (grid[i] - a.x) / (b.x - a.x), b.weight);
      }
    }
  }
  for (std::size_t i = 0; i < grid.size(); ++i) {
    if (cells[i].count * 2 < lines.size() || cells[i].count == 0) continue;
    out.mean.push_back({grid[i], cells[i].mean()});
    out.low.push_back({grid[i], cells[i].low});
    out.high.push_back({grid[i], cells[i].high});
  }
  if (out.mean.empty()) {  // the lines share no x value: average their last points
    Cell all;
    double x = 0;
    for (const PeerLine& line : lines) {
      all.add(line.line.back().y, line.line.back().weight);
      x += line.line.back().x;
    }
    x /= static_cast<double>(lines.size());
    out.mean = {{x, all.mean()}};
    out.low = {{x, all.low}};
    out.high = {{x, all.high}};
  }
  return out;
}

Line downsample(const Line& line, std::size_t points, bool log) {
  if (line.size() <= points) return line;
  if (points < 3) return Line{line.front(), line.back()};
  const auto height = [&](const Point& p) { return log ? std::log10(p.y) : p.y; };
  Line out = {line.front()};
  const std::size_t groups = points - 2;
  const std::size_t inner = line.size() - 2;
  const auto edge = [&](std::size_t group) { return 1 + group * inner / groups; };
  for (std::size_t group = 0; group < groups; ++group) {
    // The third corner is the mean of the next group, or the last point after the last group.
    const std::size_t from = edge(group + 1);
    const std::size_t to = group + 1 == groups ? from + 1 : edge(group + 2);
    double x = 0;
    double y = 0;
    for (std::size_t i = from; i < to; ++i) {
      x += line[i].x;
      y += height(line[i]);
    }
    x /= static_cast<double>(to - from);
    y /= static_cast<double>(to - from);
    std::size_t best = edge(group);
    double maximum = -1;
    for (std::size_t i = edge(group); i < edge(group + 1); ++i) {
      const Point a = out.back();
      const double area =
          std::abs((a.x - x) * (height(line[i]) - height(a)) - (a.x - line[i].x) * (y - height(a)));
      if (area > maximum) {
        maximum = area;
        best = i;
      }
    }
    out.push_back(line[best]);
  }
  out.push_back(line.back());
  return out;
}

}  // namespace gossamer
