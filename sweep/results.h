// The results of a sweep: one row for each point of each run, and one for each combination over all seeds.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "sweep/statistics.h"
#include "sweep/sweep_file.h"
#include "sweep/trial.h"

namespace gossamer::sweep {

// What became of a cell.
struct CellResult {
  std::vector<std::size_t> at;  // the variant of each axis
  std::uint64_t seed = 0;
  std::string tuned;    // the settings that were chosen for it: "learning_rate 0.3"
  std::string missing;  // why there is no result: the settings do not fit together, or the run failed
  std::vector<TrialPoint> points;
  bool ended_early = false;  // before the moment at which cut() was to show it
  bool unreached = false;    // it never was as good as cut() was to show it
  bool reaches_accuracy = false;
  std::string own = {};  // as in Cell
};

// All seeds of a combination.  If one of them has no result, then there are no means, because those of the
// others would flatter it.
struct Summary {
  std::vector<std::size_t> at;
  std::string tuned, missing;
  Interval steps, seconds, bytes, train_loss, loss, accuracy, own_accuracy, consensus_distance;
  // When the budget's `until` was reached; no mean if a seed did not reach it.
  Interval until_steps, until_seconds, until_bytes;
  Interval difference;            // to the variant that all are compared with, by pairs of equal seeds
  bool ended_early = false;       // a seed did, see CellResult
  bool unreached = false;         // likewise
  bool reaches_accuracy = false;  // cut() has chosen the moment at which the mean model was so good
  std::string own = {};           // as in Cell
};

// The measure by which methods are judged: the accuracy of the mean model, or its loss if the task has no
// classes.
bool has_classes(const std::vector<CellResult>& cells);

// Names the axis in `own` where all its values gave the same runs, because the method has no use for that
// setting.
void mark_unused_axes(const SweepFile& file, std::vector<CellResult>& cells);

// REQUIRES: cells of one combination are neighbours.
std::vector<Summary> summarize(const SweepFile& file, const std::vector<CellResult>& cells);

// The runs as they were at that moment, on the straight line between the evaluations before and after it.
// Before the first evaluation only steps, time and bytes are known.  A run that ended earlier stays whole,
// unless it misses an accuracy: then it has no result.
std::vector<CellResult> cut(std::vector<CellResult> cells, const Moment& at);

// "1.00 MB", "90 %", "loss 0.3"
std::string moment_text(const Moment& at);

std::string results_csv(const SweepFile& file, const std::vector<CellResult>& cells);
std::string results_jsonl(const SweepFile& file, const std::vector<CellResult>& cells);
std::string summary_csv(const SweepFile& file, const std::vector<Summary>& rows);
// What people read of it.  Only axes with several values are shown.
struct SummaryTable {
  std::vector<std::string> head;
  std::vector<std::vector<std::string>> lines;  // one for each summary
  std::size_t names = 0;                        // columns that say which combination it is
};
SummaryTable summary_table(const SweepFile& file, const std::vector<Summary>& rows, bool classes);
// The same for a terminal, with the reasons for what is missing.
std::string summary_text(const SweepFile& file, const std::vector<Summary>& rows, bool classes);

// A run at this moment, on the straight line between the evaluations before and after it.  None if it has
// ended before.
std::optional<TrialPoint> point_at(const std::vector<TrialPoint>& points, const Moment& at);

// One of kMeasures but the difference, which a single run does not have.
double value_of(const TrialPoint& point, std::string_view measure);

// "91.25 ± 0.40 %", or "-" if there is no mean.
std::string percent_text(const Interval& interval);

// A field of a CSV file.  A number that is not finite is empty.
std::string csv_field(std::string_view text);
std::string csv_field(double value);

}  // namespace gossamer::sweep
