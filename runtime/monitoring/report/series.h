// Converts per-peer metric records into chart lines. All functions are pure.
#pragma once

#include <cstddef>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// A metric is one of these two, or any name in logged_values().
inline constexpr char kLossMetric[] = "loss";
inline constexpr char kConsensusMetric[] = "consensus distance";
// The logged names of the results of training.
inline constexpr char kAveragedTestLossMetric[] = "averaged_test_loss";
inline constexpr char kAveragedAccuracyMetric[] = "averaged_accuracy";

enum class XAxis { step, seconds, bytes };
inline constexpr XAxis kXAxes[] = {XAxis::step, XAxis::seconds, XAxis::bytes};

struct Point {
  double x = 0;
  double y = 0;
  bool after_gap = false;  // the line is undefined between the previous point and this one
  double weight = 1;       // in a mean of several lines; it applies from the previous point on
};
using Line = std::vector<Point>;  // ascending in x, all values finite

// Returns the finite numbers that the program or the runtime has logged in a record, by name. The training
// loss and the costs of evaluations are not among them.
std::map<std::string, double> logged_values(const IntervalRecord& record);
// Returns NaN if the record does not have the metric.
double metric_of(const IntervalRecord& record, const std::string& metric);
// Returns the record's coordinate on the given x axis.
double progress(const IntervalRecord& record, XAxis x_axis);

struct PeerLine {
  PeerId peer = 0;
  Line line;
};

// Returns one line per peer that has data, ordered by rank. Non-finite values are omitted. With `positive`
// (for log scales), values <= 0 are omitted too. A line has a gap wherever `incidents` shows that its peer
// rejoined.
std::vector<PeerLine> peer_lines(std::span<const IntervalRecord> records, const std::string& metric,
                                 XAxis x_axis, bool positive, std::span<const Incident> incidents = {});

// The pointwise weighted mean, minimum and maximum of several lines. Lines with different x values are
// interpolated on a uniform grid, over the range that at least half of them cover. Gaps are not interpolated.
struct Envelope {
  Line mean;
  Line low;
  Line high;
};
Envelope envelope(std::span<const PeerLine> lines);

// Reduces a line to at most `points` points with Largest-Triangle-Three-Buckets (Steinarsson, 2013). With
// `log`, areas are measured on a logarithmic y axis.
Line downsample(const Line& line, std::size_t points, bool log);

}  // namespace gossamer
