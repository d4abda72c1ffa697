// Turns the records of many peers into the lines of a chart.
//
// Pure functions; any thread may call them.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "runtime/metrics/records.h"

namespace gossamer {

enum class ChartMetric { loss, accuracy, consensus };
enum class XAxis { step, seconds, bytes };
inline constexpr XAxis kXAxes[] = {XAxis::step, XAxis::seconds, XAxis::bytes};

struct Point {
  double x = 0;
  double y = 0;
};
using Line = std::vector<Point>;  // ascending in x, all values finite

// Where the record lies on that x axis.
double progress(const IntervalRecord& record, XAxis x_axis);

struct PeerLine {
  PeerId peer = 0;
  Line line;
};

// One line for each peer that has a value, in the order of ranks.  Values that are not finite are left out.
// With `positive`, which a logarithmic axis needs, so are values that are not positive.
std::vector<PeerLine> peer_lines(std::span<const IntervalRecord> records, ChartMetric measure, XAxis x_axis,
                                 bool positive);

// The mean, least and greatest value of all lines along x.  If the lines have different x values, they are
// interpolated on an even grid, as far as at least half of them have values.
struct Envelope {
  Line mean, low, high;
};
Envelope together(std::span<const PeerLine> lines);

// At most `points` points that keep the shape of the line (the algorithm LTTB of Steinarsson, 2013).
// With `log`, the triangles are measured on a logarithmic y axis.
Line thin(const Line& line, std::size_t points, bool log);

}  // namespace gossamer
