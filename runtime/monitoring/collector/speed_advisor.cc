#include "runtime/monitoring/collector/speed_advisor.h"

#include <functional>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/monitoring/metrics/bottleneck.h"
#include "runtime/plan/planner.h"

namespace gossamer {

std::uint64_t timing_period(const SynchronizationOptions& schedule) {
  constexpr std::uint64_t kAsynchronousExchanges = 8;  // the step of such a job advances unevenly
  if (schedule.mode == Synchronization::async) return kAsynchronousExchanges * schedule.local_steps;
  return schedule.local_steps;
}

SpeedAdvisor::SpeedAdvisor(const RunConfig& run, std::size_t peers, const AttachedSession& session,
                           const TrainingCounters& counters, const PeerTotals& totals,
                           const IntervalMetrics& intervals, ProgressTracker& progress,
                           const AggregatorRole& aggregator, const StatusPublisher& status, Log& log)
    : run_(run),
      session_(session),
      counters_(counters),
      totals_(totals),
      intervals_(intervals),
      progress_(progress),
      aggregator_(aggregator),
      status_(status),
      log_(log) {
  if (find_algorithm(run.algorithm)->exchanges != Exchanges::model || peers == 1) return;
  speedup_estimate_.emplace(run.synchronization.exact_steps, [this] {
    const SessionStats now = totals_.stats();
    return SpeedupEstimate::Counters{static_cast<double>(now.bytes_sent), seconds(now.waited)};
  });
}

void SpeedAdvisor::interrupt() {
  if (speedup_estimate_) speedup_estimate_->interrupt();
}

void SpeedAdvisor::set_agreement(double agreement) {
  if (speedup_estimate_) speedup_estimate_->set_agreement(agreement);
}

void SpeedAdvisor::time_step(std::size_t members, std::uint64_t shares_since) {
  if (!speedup_estimate_) return;
  speedup_estimate_->set_shares(shares_since);
  speedup_estimate_->set_exact_steps(session_->schedule().exact_steps);
  const NetworkCosts& network = session_->planner().plan().measured.network;
  if (session_->has_slow_link() && knows_slowest_link(network.links))
    speedup_estimate_->set_predicted_all_reduce(network.exact_step_seconds);
  if (const FragmentSchedule fragments = session_->planner().fragments();
      fragments.gradual || fragments.history) {
    // The waits for larger fragments must not count towards the time left or the bottleneck.
    if (speedup_estimate_->set_fragments(fragments.count_in(totals_.stats().next_round)))
      progress_.restart(intervals_.step());
  }
  speedup_estimate_->count_step(intervals_.step(), counters_.elapsed(),
                                seconds(counters_.last_compute_time()), members,
                                timing_period(session_->schedule()));
  if (!speedup_estimate_->take_due()) return;
  log_speedup_estimate();
  log_advice(imbalance_text());
}

void SpeedAdvisor::finish() {
  final_imbalance_ = imbalance_text();
  final_speedup_estimate_ = speedup_estimate_ ? speedup_estimate_->summary() : "";
  if (final_speedup_estimate_.empty()) return;
  if (const std::string bottleneck = bottleneck_text(); !bottleneck.empty())
    final_speedup_estimate_ += "\n" + bottleneck;
  final_speedup_estimate_ += "\n" + speedup_estimate_->details();
  log_speedup_estimate();
}

void SpeedAdvisor::log_speedup_estimate() {
  const std::string summary = speedup_estimate_->summary();
  if (summary.empty()) return;
  log_advice(summary);
  log_advice(bottleneck_text());
}

std::string SpeedAdvisor::bottleneck_text() const {
  if (!aggregator_.active()) return "";
  const bool is_asynchronous = session_->schedule().mode == Synchronization::async;
  const bool advises_smaller_batch = !run_.balance.enabled() && imbalance_text().empty();
  return describe_bottleneck(status_.reports().latest(), session_->uplinks(), session_.peer_hosts(),
                             is_asynchronous, advises_smaller_batch);
}

std::string SpeedAdvisor::imbalance_text() const {
  const bool is_asynchronous = session_->schedule().mode == Synchronization::async;
  if (!aggregator_.active() || is_asynchronous || run_.balance.enabled()) return "";
  return describe_imbalance(status_.reports().latest(), counters_.last_micro_batches(),
                            std::bind_front(recommend, std::cref(run_)));
}

void SpeedAdvisor::log_advice(const std::string& text) {
  if (aggregator_.active() && !text.empty()) log_.info("step {}: {}", intervals_.step(), text);
}

}  // namespace gossamer
