// A trial: one training run of a sweep, and what it gave.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/metrics/records.h"
#include "simulator/network_options.h"
#include "trainer/data.h"

namespace gossamer::sweep {

struct Trial {
  RunConfig run;
  std::string words;        // which one it is, for people; empty: not worth a line
  std::size_t points = 20;  // of the curve
  bool trains = true;       // else only its times and bytes mean something

  // Simulated in a network; or, with `simulated` off, by `gossamer run`, with these words behind "--".
  bool simulated = true;
  sim::NetworkOptions network;
  std::optional<sim::FaultPlan> faults;
  std::string network_yaml;  // which these were read from
  std::vector<std::string> command;
};

// The state of a run after some step, as one row of results.
struct TrialPoint {
  std::uint64_t step = 0;
  double seconds = 0;
  double bytes = 0;                // sent by a peer, on average
  double train_loss = kUnknown;    // mean over the peers
  double loss = kUnknown;          // of the mean model on the test set
  double accuracy = kUnknown;      // of the mean model
  double own_accuracy = kUnknown;  // mean over the peers' own models
  double consensus_distance = kUnknown;

  // Calls `use(key, member)` for each member, in the order of the columns.
  template <class Point, class Use>
  static void each_member(Point& point, Use&& use) {
    use("step", point.step);
    use("seconds", point.seconds);
    use("bytes", point.bytes);
    use("train_loss", point.train_loss);
    use("loss", point.loss);
    use("accuracy", point.accuracy);
    use("own_accuracy", point.own_accuracy);
    use("consensus_distance", point.consensus_distance);
  }
};

struct TrialResult {
  std::vector<TrialPoint> points;  // ascending; the last is the end of the run
  std::string failed;              // why it did not reach its end, such as a loss that became NaN; else empty
  double took_s = 0;               // of real time
};

// Equal for trials with equal settings, whatever their words.  Names the file of the result.
std::string id_of(const Trial& trial);

// Trains.  `data` may be empty: then it is loaded.  Real processes leave their files in `scratch` meanwhile.
// Error: the run could not begin.
Result<TrialResult> run_trial(const Trial& trial, const Split& data, const std::string& scratch);

std::string to_json(const Trial& trial, const TrialResult& result);
Result<TrialResult> parse_trial_result(std::string_view json);

}  // namespace gossamer::sweep
