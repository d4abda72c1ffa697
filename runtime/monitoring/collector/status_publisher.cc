#include "runtime/monitoring/collector/status_publisher.h"

#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/plan/planner.h"

namespace gossamer {
namespace {

double mean_reported_loss(const std::map<PeerId, StatusReport>& reports) {
  double sum = 0;
  double weights = 0;
  for (const auto& [peer, report] : reports) {
    if (std::isnan(report.loss)) continue;
    sum += report.loss_weight * report.loss;
    weights += report.loss_weight;
  }
  return weights > 0 ? sum / weights : kUnknown;
}

std::unique_ptr<ProgressDisplay> make_display(ProgressOutput output, Log& log) {
  if (output == ProgressOutput::exclusive)
    return std::make_unique<ProgressDisplay>(make_status_line(STDOUT_FILENO, StatusLine::Mode::terminal));
  return std::make_unique<ProgressDisplay>(make_program_status_line(process_environment(), log));
}

}  // namespace

StatusPublisher::StatusPublisher(const RunConfig& run, const ReporterSetup& setup,
                                 const AttachedSession& session, const TrainingCounters& counters,
                                 Accountant& accountant, const IntervalMetrics& intervals,
                                 ProgressTracker& progress, const MetricsDelivery& delivery,
                                 AggregatorRole& aggregator, const Clock& clock)
    : run_(run),
      setup_(setup),
      session_(session),
      counters_(counters),
      accountant_(accountant),
      intervals_(intervals),
      progress_(progress),
      delivery_(delivery),
      aggregator_(aggregator),
      clock_(clock) {}

void StatusPublisher::connect() {
  status_reports_.emplace(*session_, clock_, run_.timeouts.stall, session_.peer_hosts());
}

void StatusPublisher::begin_display(Log& log) {
  if (setup_.output == ProgressOutput::none || display_) return;
  display_ = make_display(setup_.output, log);
  peer_names_ = log.peer_names();
  has_separate_output_ = has_separate_output(process_environment());
}

void StatusPublisher::finish_display() {
  if (display_ && setup_.output == ProgressOutput::exclusive) display_->finish(aggregator_.latest());
}

void StatusPublisher::training_started() {
  has_started_ = true;
  has_stepped_ = false;
}

void StatusPublisher::count_step() {
  // However short the steps are, the aggregator must know this peer's speed before it names the bottleneck.
  constexpr std::uint64_t kStepsUntilSpeedIsKnown = 16;
  if (!has_stepped_ || progress_.counted_steps() == kStepsUntilSpeedIsKnown) make_due();
  has_stepped_ = true;
}

void StatusPublisher::set_planned_steps(std::uint64_t steps) {
  const std::uint64_t before = progress_.total();
  progress_.set_total(steps);
  if (progress_.total() != before) publish_now();
}

bool StatusPublisher::publish_if_due() {
  if (clock_.now() < next_status_) return false;
  next_status_ = clock_.now() + status_report_interval(run_.topology.peers);
  const StatusReport report = take_status();
  if (session_.attached() && delivery_.aggregator()) status_reports_->send(report, *delivery_.aggregator());
  if (aggregator_.active()) aggregator_.show_status_report(session_.rank(), report);
  if (display_) show_status(report);
  return true;
}

// The peer may not get to send another report until its new phase or its first step ends. In a simulation,
// saving and evaluating take no time, and must not affect the timing of other messages.
void StatusPublisher::publish_now() {
  if (run_.simulated) return;
  make_due();
  publish_if_due();
}

StatusReport StatusPublisher::take_status() {
  if (!session_.attached()) return progress_.take_report(intervals_.step(), /*exact_steps=*/0);
  StatusReport report = progress_.take_report(intervals_.step(), session_->schedule().exact_steps);
  SessionStats stats = counters_.session_stats();
  if (const SynchronizationOptions schedule = session_->schedule(); report.step > schedule.exact_steps) {
    const double slowest_compute_s = compute_seconds(session_->planner().plan().measured).value_or(0);
    report.left_s =
        seconds_left_with_fragments(report, session_->planner().fragments(), stats.next_round,
                                    schedule.local_steps, std::max(report.compute_s, slowest_compute_s));
  }
  report.left_s += final_average_seconds();
  accountant_.set_session_traffic({stats.all_bytes_sent, stats.all_bytes_received});
  report.accounts = aggregator_.active() ? accountant_.all() : accountant_.own();
  if (run_.balance.enabled()) report.loss_weight = static_cast<std::uint32_t>(counters_.last_micro_batches());
  if (session_->group().is_excluded()) report.loss = kUnknown;
  report.round = stats.next_round;
  if (!stats.waiting_for.empty() && report.round > 0) --report.round;  // the last round is still open
  report.seconds = aggregator_.run_seconds();
  report.waiting_s = seconds(stats.waiting);
  report.waiting_for = std::move(stats.waiting_for);
  report.idle_s = seconds(stats.idle);
  report.transfers = session_->long_transfers();
  if (has_started_) {  // as in the records, the costs of starting do not count
    report.bytes_sent = stats.bytes_sent;
    report.bytes_received = stats.bytes_received;
    report.wait_s = seconds(stats.waited);
    report.staleness = std::move(stats.staleness);
    report.sent_to = std::move(stats.sent_to);
  }

  // Only a step that follows another has a known duration. For other work, such as compiling or saving, a
  // warning comes halfway to the point at which the watchdog would end the process.
  const bool is_training = report.phase == RunPhase::exact_start || report.phase == RunPhase::training;
  if (is_training && has_stepped_ && report.step != report.steps)
    report.quiet_s = report.compute_s;
  else
    report.quiet_s = seconds(run_.timeouts.hang) / 2;
  return report;
}

// The final average sends at most the bytes of a float32 all-reduce. Returns 0 unless the links are measured.
double StatusPublisher::final_average_seconds() const {
  return session_->exchanges_gradients() ? 0 : session_->planner().exact_average_seconds();
}

// Of the peers that share an output, the aggregator speaks for all, except about what concerns only one.
void StatusPublisher::show_status(const StatusReport& report) {
  const auto has_two_ends = [](const TransferStatus& transfer) { return transfer.peer.has_value(); };
  const bool has_own_news =
      report.phase == RunPhase::joining || std::ranges::any_of(report.transfers, has_two_ends);
  if (!aggregator_.active() && !has_separate_output_ && !has_own_news) return display_->set(std::nullopt);

  Status status;
  if (aggregator_.active() && setup_.output == ProgressOutput::exclusive) status = aggregator_.latest();
  status.phase = phase_name(report.phase);
  status.step = report.step;
  status.steps = report.steps;
  status.epoch = setup_.length.epoch_at(report.step);
  status.loss = aggregator_.active() ? mean_reported_loss(status_reports_->latest()) : report.loss;
  status.elapsed_s = report.seconds;
  status.step_s = report.step_s;
  status.left_s = report.left_s;
  StatusReport shown = report;
  if (status_reports_) shown.waiting_for = status_reports_->causes_of_wait(report);
  status.activity = peer_names_.apply(describe_activity(shown, session_.peer_hosts()));
  display_->set(std::move(status));
}

}  // namespace gossamer
