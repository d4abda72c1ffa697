#include "runtime/monitoring/collector/results_writer.h"

#include <algorithm>
#include <utility>

#include "base/input_limits.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/plan/planner.h"

namespace gossamer {

ResultsWriter::ResultsWriter(const RunConfig& run, const ReporterSetup& setup, const AttachedSession& session,
                             const Accountant& accountant, PeerTotals& totals,
                             const IntervalMetrics& intervals, const ProgressTracker& progress,
                             MetricsDelivery& delivery, AggregatorRole& aggregator, StatusPublisher& status,
                             const SpeedAdvisor& advisor, MetricsLogger& records, Log& log)
    : run_(run),
      setup_(setup),
      session_(session),
      accountant_(accountant),
      totals_(totals),
      intervals_(intervals),
      progress_(progress),
      delivery_(delivery),
      aggregator_(aggregator),
      status_(status),
      advisor_(advisor),
      records_(records),
      log_(log) {}

PeerSummary ResultsWriter::summary() const {
  if (!session_.attached()) return {};  // the peer has failed before Reporter::begin()
  PeerSummary summary = totals_.summary();
  summary.steps = intervals_.steps_taken();
  summary.phases = progress_.seconds_by_phase();
  if (const double wait = seconds(session_->last_rounds_wait()); wait > 0 && totals_.stopped()) {
    summary.phases[std::string(phase_name(RunPhase::training))] += wait;
    double& finishing = summary.phases[std::string(phase_name(RunPhase::finishing))];
    finishing = std::max(0.0, finishing - wait);
  }
  summary.shares_dataset = shares_dataset_;
  return summary;
}

std::string ResultsWriter::describe_plan(const ExchangeSession& session) const {
  const auto describe = [this](PeerId peer) { return describe_peer(peer, session_.peer_hosts()); };
  return log_.peer_names().apply(session.planner().describe(describe));
}

Result<> ResultsWriter::write(const FinalResults& results) {
  records_.send_row();
  PeerSummary own = summary();
  own.loss = results.local.loss;
  own.accuracy = results.local.accuracy;
  own.distance = results.distance;
  own.scalars = records_.final_scalars();
  own.scalars.insert(results.local.scalars.begin(), results.local.scalars.end());
  totals_.update_account_traffic();
  own.accounts = accountant_.own();
  GOSSAMER_TRY(delivery_.send_summary(own));

  // Any peer may become the aggregator during this wait.
  GOSSAMER_TRY(session_->group().wait([this] {
    receive_written();
    return results_written_ || (aggregator_.active() && aggregator_.has_all_summaries());
  }));
  if (results_written_) return {};

  status_.finish_display();
  const std::string plan = run_.open.measures_links ? describe_plan(*session_) : "";
  aggregator_.write_results(results, session_->group().server(), advisor_.final_speedup_estimate(), plan,
                            advisor_.final_imbalance());
  results_written_ = true;
  if (status_.has_own_output() && run_.topology.peers > 1)
    log_.info("the job has finished at step {}", intervals_.step());
  return announce_written();
}

// The owner of each machine of an invited job sees only its log, so that gets the results too.
Result<> ResultsWriter::announce_written() {
  const std::string accounts = has_foreign_members() ? messages::pack(accountant_.all()) : "";
  for (PeerId peer = 0; peer < session_->group().size(); ++peer)
    if (peer != session_.rank()) GOSSAMER_TRY(session_->group().send(peer, messages::kWritten, accounts));
  return {};
}

void ResultsWriter::receive_written() {
  for (const auto& [peer, bytes] : session_->group().receive(messages::kWritten)) {
    if (std::exchange(results_written_, true) || !status_.has_own_output()) continue;
    if (const Result<Accounts> accounts = messages::unpack_accounts(bytes)) {
      for (const std::string& line : describe_job(summarize_job(*accounts))) log_.info("{}", line);
    } else {
      log_.warn("{}", accounts.error().message);  // the job is complete all the same
    }
    if (has_foreign_members() && !setup_.out.empty())
      log_.info("the job has finished; this machine's output is in {}, and peer {} writes the report",
                setup_.out, peer);
    else
      log_.info("the job has finished at step {}; peer {} has the results", intervals_.step(), peer);
  }
}

void ResultsWriter::write_last_records() {
  if (aggregator_.active()) aggregator_.write_last_records();
}

}  // namespace gossamer
