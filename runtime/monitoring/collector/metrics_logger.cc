#include "runtime/monitoring/collector/metrics_logger.h"

#include <cmath>
#include <utility>

namespace gossamer {

MetricsLogger::MetricsLogger(const ReporterSetup& setup, const AttachedSession& session,
                             const TrainingCounters& counters, const PeerTotals& totals,
                             IntervalMetrics& intervals, ProgressTracker& progress, MetricsDelivery& delivery,
                             SpeedAdvisor& advisor)
    : setup_(setup),
      session_(session),
      counters_(counters),
      totals_(totals),
      intervals_(intervals),
      progress_(progress),
      delivery_(delivery),
      advisor_(advisor) {}

void MetricsLogger::advance_to(std::uint64_t step) {
  intervals_.advance_to(step);
  delivery_.send_records(intervals_.take_ready());
}

void MetricsLogger::log(std::string_view name, double value) {
  if (std::isnan(value)) return;
  if (name == "agreement") advisor_.set_agreement(value);
  if (name == "loss") {
    intervals_.add_loss(value);
    progress_.add_loss(value);
  } else if (logs_to_summary()) {
    final_scalars_[std::string(name)] = value;
  } else if (session_.attached() && (counters_.evaluating() || totals_.stopped())) {
    intervals_.log_evaluation(name, value);
  } else {
    intervals_.log(name, value);
  }
}

void MetricsLogger::record(std::uint64_t step, double learning_rate) {
  intervals_.open_record(step, learning_rate);
  delivery_.send_records(intervals_.take_ready());
}

void MetricsLogger::add_sketch(std::vector<double> sketch, messages::Observation observation) {
  intervals_.add_sketch(std::move(sketch), observation);
  delivery_.send_records(intervals_.take_ready());
}

void MetricsLogger::send_row() {
  intervals_.close_record();
  delivery_.send_records(intervals_.take_ready());
}

void MetricsLogger::log_evaluation_cost(const TrainingCounters::EvaluationCost& cost) {
  if (cost.time == Duration() && cost.bytes_sent == 0) return;
  if (logs_to_summary()) return;  // the run's costs are complete
  intervals_.add_evaluation_cost("evaluation_seconds", seconds(cost.time));
  intervals_.add_evaluation_cost("evaluation_bytes", static_cast<double>(cost.bytes_sent));
}

}  // namespace gossamer
