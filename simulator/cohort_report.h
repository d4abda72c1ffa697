// Writes the output directory of a *cohort*: peers whose results of a step all arrive together. Those are the
// peers of a run in lockstep, and those of a rule (rules/rule_settings.h).
//
// It completes their records and summaries with their costs, and passes them to the MetricsAggregator of real
// runs. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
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

class CohortReport {
 public:
  struct Setup {
    const RunConfig& run;
    const Topology& topology;
    Log& log;
    std::string out;  // empty for no files
    std::size_t parameters = 0;
    std::string transport;
    std::string host;
  };
  // What only the end of a run has.
  struct Ending {
    Evaluation average;                 // of the run's result
    std::optional<PeerId> server = {};  // the peer that has the result, if it is not the averaged model
    std::uint64_t micro_batches = 0;    // of each peer
    std::size_t samples_per_step = 0;
    // Texts of the RunSummary.
    std::string verdict = {};
    std::string plan = {};
    std::string imbalance = {};
  };

  // All that `setup` refers to must outlive this object.
  explicit CohortReport(Setup setup);

  // Errors: io, also if another run uses the directory.
  Result<> open();

  // All arguments have an element for each rank. `samples` are those since the previous record.
  // Errors: those of MetricsAggregator::add_record().
  Result<> add(std::vector<messages::Record> records, std::span<const PeerCosts> costs,
               std::span<const double> samples);
  // Returns the means over the peers of the steps that have been added since the last call.
  std::vector<Status> take_intervals() { return aggregator_.intervals(); }
  void add_incident(const Incident& incident) { aggregator_.add_incident(incident); }

  // Adds the host, the times and the traffic to a peer's summary.
  void complete(PeerSummary& summary, const PeerCosts& costs) const;
  // Writes summary.json and report.html. The summaries need not be complete. Errors: io.
  Result<RunSummary> finish(std::vector<PeerSummary> summaries, std::span<const PeerCosts> costs,
                            const Ending& ending);

 private:
  const Setup setup_;
  std::optional<DirectoryLock> lock_;
  MetricsAggregator aggregator_;
  std::vector<double> previous_seconds_;  // of each rank's latest record
};

}  // namespace gossamer::sim
