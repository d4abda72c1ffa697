// Tells the user whether gossip is faster than all-reduce in this run, what limits the speed of the job, and
// how to raise it. Gossip averages the models of neighbouring peers, whereas all-reduce averages the
// gradients of all peers.
//
// Every peer times its steps, but only the aggregator, which collects the metrics of all peers, logs advice.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "base/log.h"
#include "runtime/monitoring/collector/peer_totals.h"
#include "runtime/monitoring/collector/status_publisher.h"
#include "runtime/monitoring/metrics/speedup_estimate.h"

namespace gossamer {

// The number of steps that must be timed together, so that each measurement includes an exchange.
std::uint64_t timing_period(const SynchronizationOptions& schedule);

class SpeedAdvisor {
 public:
  // `peers` is the number of ranks in the run. The references must outlive this object.
  SpeedAdvisor(const RunConfig& run, std::size_t peers, const AttachedSession& session,
               const TrainingCounters& counters, const PeerTotals& totals, const IntervalMetrics& intervals,
               ProgressTracker& progress, const AggregatorRole& aggregator, const StatusPublisher& status,
               Log& log);

  // Call when the next step does not continue the last one, as after loading a checkpoint.
  void interrupt();
  // See SpeedupEstimate::set_agreement().
  void set_agreement(double agreement);

  // Times the step of the last Reporter::count_step(), and logs the advice once enough steps are timed.
  // `members` is the number of peers that currently take part, and `shares_since` is the first step in which
  // they had their current shares of the micro-batches. Call it in one process of each peer. Does nothing if
  // the run has one peer or does not exchange models.
  void time_step(std::size_t members, std::uint64_t shares_since);

  // Captures and logs the final advice. REQUIRES: a session is attached.
  void finish();
  // The speedup estimate, the bottleneck and the details for the report, with one fact per line. Empty before
  // finish(), or if too few steps of gossip were timed.
  const std::string& final_speedup_estimate() const { return final_speedup_estimate_; }
  // The result of describe_imbalance() at finish().
  const std::string& final_imbalance() const { return final_imbalance_; }

 private:
  std::string bottleneck_text() const;
  std::string imbalance_text() const;
  void log_speedup_estimate();
  void log_advice(const std::string& text);

  const RunConfig& run_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  const PeerTotals& totals_;
  const IntervalMetrics& intervals_;
  ProgressTracker& progress_;
  const AggregatorRole& aggregator_;
  const StatusPublisher& status_;
  Log& log_;

  std::optional<SpeedupEstimate> speedup_estimate_;  // set if the run gossips
  std::string final_speedup_estimate_;
  std::string final_imbalance_;
};

}  // namespace gossamer
