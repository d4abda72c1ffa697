// Writes the records, the summary and the report of a rule (rule_settings.h), from the values and the costs
// of all its peers. The costs are those of a RuleClock, or those that the peers have measured.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/result.h"
#include "runtime/monitoring/collector/aggregator.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

// The state of all peers after one step. The vectors are ordered by rank.
struct RuleRecord {
  std::uint64_t step = 0;
  Round round = 0;
  double epoch = 0;
  double learning_rate = 0;
  std::vector<PeerCosts> costs;
  std::vector<double> losses;  // the means since the previous record
  std::vector<bool> excluded;
  std::map<std::string, std::vector<double>> values;  // for IntervalRecord::logged_value()
};

// What only the end of a run has.
struct RuleResult {
  std::vector<std::uint64_t> samples;     // by rank
  std::vector<double> distances;          // likewise; see PeerSummary::distance
  std::uint64_t gradients = 0;            // of each peer
  std::map<std::string, double> average;  // the evaluation of the averaged model
};

class RuleReport {
 public:
  struct Setup {
    RunConfig run;
    std::string out;
    std::size_t parameters = 0;
    std::string transport;
    std::string host;
  };

  // Errors: io, also if another run uses the directory.
  static Result<std::unique_ptr<RuleReport>> open(Setup setup);

  // `sketches` are those of the peers' models, one after the other. `samples` are the samples for which each
  // has computed gradients since the previous record. Errors: invalid_argument if a size is wrong.
  Result<> add(const RuleRecord& record, std::span<const double> sketches, std::span<const double> samples);
  // Writes summary.json and report.html. `last` must have been added. Errors: io.
  Result<> finish(const RuleRecord& last, const RuleResult& result);
  // Closes the files, and releases the directory. The other methods fail afterwards.
  void close();

 private:
  RuleReport(Setup setup, std::unique_ptr<Topology> topology, DirectoryLock lock);

  const Setup setup_;
  const std::unique_ptr<Topology> topology_;
  std::optional<DirectoryLock> lock_;
  Log log_{"rule", LogLevel::warn};
  std::optional<MetricsAggregator> aggregator_;
  std::vector<double> previous_seconds_;  // by rank
};

}  // namespace gossamer::sim
