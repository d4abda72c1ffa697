// Collects the values that the training loop logs, and sends them as records to the aggregator: the peer that
// writes the run's files. A record, also called a row, holds the loss, throughput, traffic and logged values
// of an interval of steps. Sending a record does not wait for the aggregator to handle it.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "runtime/monitoring/collector/interval_metrics.h"
#include "runtime/monitoring/collector/metrics_delivery.h"
#include "runtime/monitoring/collector/peer_totals.h"
#include "runtime/monitoring/collector/speed_advisor.h"

namespace gossamer {

class MetricsLogger {
 public:
  // The references must outlive this object.
  MetricsLogger(const ReporterSetup& setup, const AttachedSession& session, const TrainingCounters& counters,
                const PeerTotals& totals, IntervalMetrics& intervals, ProgressTracker& progress,
                MetricsDelivery& delivery, SpeedAdvisor& advisor);

  // Closes the open record (see record()) and makes `step` the current step, without counting any work by
  // this peer. Does nothing unless `step` is later than the current step.
  void advance_to(std::uint64_t step);

  // Logs a value at the current step. Ignores NaN. Values of the same name are normally averaged over the
  // interval; see interval_metrics.h and ReporterSetup::defer_records for the exceptions. A value that is
  // logged during an evaluation is never averaged with those of other steps.
  //
  // Some names are special. "loss" adds to the mean training loss. "test_loss" and "accuracy" keep their last
  // value instead of the mean. "agreement" is also passed to SpeedupEstimate::set_agreement().
  void log(std::string_view name, double value);

  // Returns true if an interval ends at `step`, so that the caller should call record(). The result is the
  // same on all peers, unless the run is asynchronous.
  bool due(std::uint64_t step) const { return intervals_.due(step); }

  // Ends the interval and creates its record, even if none is due. The record is open, which means that it
  // still accepts logged values. By default, this call then closes it. With ReporterSetup::defer_records, it
  // stays open until the step advances or send_row() is called, and another record() in that time replaces
  // it. A record is sent once it is closed and add_sketch() has been called for it.
  // REQUIRES: a session is attached.
  void record(std::uint64_t step, double learning_rate);

  // Adds the time and the traffic since the end of the current step to its record. Call it after the script
  // has communicated on behalf of that step. Does nothing during an evaluation, or after training.
  void update_costs() {
    if (!counters_.evaluating() && !totals_.stopped()) intervals_.update_costs();
  }

  // Adds `sketch` to the oldest record that has none. A sketch is a small random projection of the model,
  // from which the aggregator estimates the distance between the peers' models. Call it once for each
  // record(), because a record without a sketch also holds back all later records.
  // REQUIRES: there is such a record, and `sketch` is not empty.
  void add_sketch(std::vector<double> sketch, messages::Observation observation = {});

  // Closes the open record, if there is one, and sends it unless it is still waiting for its sketch.
  void send_row();

  // Returns the step at which the current interval began, as set by record(), or by starting or resuming.
  std::uint64_t last_row() const { return intervals_.last_record_step(); }

  // Logs the cost of an evaluation as "evaluation_seconds" and "evaluation_bytes".
  void log_evaluation_cost(const TrainingCounters::EvaluationCost& cost);

  // With ReporterSetup::defer_records: the values that were logged after PeerTotals::stop_counters(). They go
  // into the summary instead of a record.
  const std::map<std::string, double>& final_scalars() const { return final_scalars_; }
  void clear_final_scalars() { final_scalars_.clear(); }

 private:
  bool logs_to_summary() const { return totals_.stopped() && setup_.defer_records; }

  const ReporterSetup& setup_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  const PeerTotals& totals_;
  IntervalMetrics& intervals_;
  ProgressTracker& progress_;
  MetricsDelivery& delivery_;
  SpeedAdvisor& advisor_;

  std::map<std::string, double> final_scalars_;
};

}  // namespace gossamer
