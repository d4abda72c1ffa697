// Adds the times to the records and the curve of a lockstep run, and judges its speed.
//
// The trainer knows the values of a step long before the StepClock knows its times. This class holds the
// values until then, and passes the records to a CohortReport.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/log.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/metrics/loss_trend.h"
#include "runtime/monitoring/metrics/speedup_estimate.h"
#include "simulator/cohort_report.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/simulation.h"

namespace gossamer::sim {

// RunSummary::transport, by which a run shows that it was simulated in lockstep.
inline constexpr const char* kLockstepTransport = "simulated in lockstep";

class LockstepReport {
 public:
  struct Setup {
    const RunConfig& run;
    const Topology& topology;
    const StepClock& clock;
    Log& log;
    std::string out;  // empty for no files
    std::size_t parameters = 0;
    std::uint64_t steps = 0;
    std::vector<std::size_t> samples_per_step;  // by rank
    std::string plan = {};                      // see RunSummary
  };

  // All that `setup` refers to must outlive this object.
  explicit LockstepReport(const Setup& setup);

  // Errors: those of CohortReport::open().
  Result<> open() { return report_.open(); }

  // Takes all peers' records of one step, by rank. They lack the times, the throughput and the traffic.
  void add_records(std::vector<messages::Record> records);
  // Takes a point that lacks its time and its traffic.
  void add_point(const CurvePoint& point);
  // For StepClockSetup::on_step. Call the two methods above before the clock gets their step.
  void time_step(PeerId peer, std::uint64_t steps);
  // The error of the CohortReport, if any.
  const Result<>& status() const { return status_; }

  // The consensus distance of the latest complete records, or NaN.
  double consensus_distance() const { return latest_.consensus_distance; }
  void warn_about_drift(const std::string& warning);

  // --- After StepClock::finish(). ---

  const std::vector<CurvePoint>& curve() const { return curve_; }
  // Adds the peer's times and traffic to `summary`.
  void add_costs(PeerSummary& summary) const;
  // Writes summary.json and report.html. `server` has the result if it is set, and `average` is its
  // evaluation. Errors: io.
  Result<RunSummary> finish(std::vector<PeerSummary> peers, const Evaluation& average,
                            std::optional<PeerId> server);

 private:
  struct PendingRecords {
    std::vector<messages::Record> records;  // by rank
    std::vector<PeerCosts> costs;           // likewise
    std::uint64_t steps_since_last = 0;
    std::size_t untimed = 0;
  };
  struct PendingPoint {
    CurvePoint point;
    std::size_t untimed = 0;
  };

  void time_record(PeerId peer, std::uint64_t step);
  void time_point(PeerId peer, std::uint64_t step);
  void write(PendingRecords complete);
  std::map<PeerId, StatusReport> describe_speeds() const;
  std::vector<PeerCosts> current_costs() const;

  const Setup setup_;
  const std::size_t peers_;
  CohortReport report_;
  std::map<std::uint64_t, PendingRecords> records_;  // by step
  std::uint64_t last_record_step_ = 0;
  std::map<std::uint64_t, PendingPoint> points_;  // by step
  std::vector<CurvePoint> curve_;
  std::optional<SpeedupEstimate> estimate_;  // of rank 0
  Duration estimated_compute_{};             // its PeerCosts::computed after the previous step
  LossTrend loss_trend_;
  Status latest_;
  Result<> status_;
};

}  // namespace gossamer::sim
