#include "runtime/monitoring/collector/reporter.h"

#include <utility>

#include "runtime/plan/planner.h"

namespace gossamer {
namespace {

IntervalMetrics::Options interval_options(const RunConfig& run, const ReporterSetup& setup) {
  return {.interval_steps = run.report.interval_steps,
          .total_steps = setup.length.steps,
          .batch_size = setup.batch_size,
          .asynchronous = run.synchronization.mode == Synchronization::async,
          .defer_records = setup.defer_records};
}

}  // namespace

Reporter::Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
                   const Clock& clock, Log& log)
    : setup_(std::move(setup)),
      clock_(clock),
      log_(log),
      output_(run, setup_, clock),
      device_timer_([this](const ComputedStep& step) { count_computation(step); }),
      counters_(clock, device_timer_),
      accountant_(clock),
      totals_(setup_, session_, counters_, accountant_),
      intervals_(interval_options(run, setup_),
                 [this](std::uint64_t step) { return totals_.read_counters(step); }),
      progress_(clock,
                [this] {
                  return ProgressTracker::Counters{counters_.elapsed(), seconds(totals_.stats().waited),
                                                   session_->sending_times()};
                }),
      delivery_(run.membership.mode == MembershipMode::elastic, clock),
      aggregator_(run, topology, layout.size() - setup_.header_size, setup_, counters_, accountant_, clock,
                  log),
      status_(run, setup_, session_, counters_, accountant_, intervals_, progress_, delivery_, aggregator_,
              clock),
      phases_(run, session_, counters_, accountant_, intervals_, progress_, status_),
      incidents_(run, setup_, session_, counters_, intervals_, delivery_, aggregator_, status_, log),
      receiver_(run, session_, accountant_, intervals_, aggregator_, status_, incidents_, log),
      advisor_(run, topology.peer_count(), session_, counters_, totals_, intervals_, progress_, aggregator_,
               status_, log),
      records_(setup_, session_, counters_, totals_, intervals_, progress_, delivery_, advisor_),
      results_(run, setup_, session_, accountant_, totals_, intervals_, progress_, delivery_, aggregator_,
               status_, advisor_, records_, log) {
  progress_.set_total(setup_.length.steps);
}

Time Reporter::compute_clock() const {
  return counters_.compute_clock(session_.attached() ? session_->waited() : Duration());
}

Result<> Reporter::begin(ExchangeSession& session, std::optional<std::uint64_t> resumed) {
  const bool ends_dry_run = session_.attached();
  session_.attach(session);
  accountant_.set_rank(session_.rank());
  output_.remember_summary();
  status_.connect();
  counters_.attach([&session] { return session.stats(); });
  delivery_.connect([&session](PeerId to, std::string_view topic, std::string bytes) {
    return session.group().send(to, topic, std::move(bytes));
  });

  if (session.group().joining()) {
    delivery_.set_aggregator(std::nullopt);
    if (!ends_dry_run) log_.info("the run is in progress; requesting the model from a neighbour");
  } else if (!counters_.detached_at()) {
    // A peer that has lost a session and formed the run anew instead takes over the files in waiting().
    delivery_.set_aggregator(session.group().root());
    if (session_.rank() == session.group().root()) {
      GOSSAMER_TRY(aggregator_.open(session.group(), resumed));
      start_aggregator();
    }
  }
  incidents_.report_early_changes();

  status_.begin_display(log_);
  if (status_.has_own_output() && !session.group().joining() && session.group().size() > 1)
    log_.info("joined the job as peer {}", session_.rank());
  if (session.group().joining())
    phases_.enter(RunPhase::joining);
  else
    phases_.update();
  return {};
}

void Reporter::started(std::uint64_t step, std::uint64_t taken) {
  if (!session_->group().joining() && !counters_.detached_at()) {
    counters_.set_counted_from(step);
    if (step > 0 && aggregator_.active()) aggregator_.continue_job(step);
  }
  counters_.start();
  intervals_.start(step, taken);
  advisor_.interrupt();
  if (session_->group().joining()) {
    intervals_.set_start_time(counters_.earlier_seconds());
    delivery_.announce_join(/*is_new_process=*/!status_.has_started(), counters_.earlier_seconds(),
                            counters_.elapsed());
  }
  status_.training_started();
  progress_.restart(step);
  const bool is_member = session_->group().member(session_.rank());
  phases_.enter(is_member ? RunPhase::training : RunPhase::joining);
}

void Reporter::detach() {
  end_evaluation();
  totals_.update_account_traffic();
  accountant_.lose_session();
  counters_.detach(/*is_member=*/session_.attached() && session_->group().member(session_.rank()));
  session_.detach();
  status_.disconnect();
  delivery_.disconnect();
  aggregator_.resign();
  totals_.restart_counters();
  records_.clear_final_scalars();
  phases_.enter(RunPhase::joining);
}

void Reporter::save(const StateWriter& to) const {
  counters_.save(to);
  intervals_.save(to);
}

Result<> Reporter::load(const StateReader& from) {
  GOSSAMER_TRY(counters_.load(from));
  GOSSAMER_TRY(intervals_.load(from));
  progress_.restart(intervals_.step());  // the counters have jumped
  return {};
}

void Reporter::count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed,
                          std::uint64_t micro_batches) {
  // A job that had no checkpoint to resume from knows only now where it continues.
  if (aggregator_.active()) aggregator_.continue_job(counters_.counted_from());
  records_.advance_to(step);
  intervals_.set_steps_taken(taken);
  counters_.set_last_micro_batches(micro_batches);
  if (device_timer_.enabled())
    device_timer_.end_step(step, micro_batches);
  else
    count_computation({step, micro_batches, computed});
  records_.log("loss", loss);

  const SynchronizationOptions schedule = session_->schedule();
  const bool is_exact = step <= schedule.exact_steps;
  progress_.count_step(step, seconds(counters_.last_compute_time()), is_exact ? 1 : timing_period(schedule));
  if (step >= schedule.exact_steps && progress_.phase() == RunPhase::exact_start) progress_.restart(step);
  status_.count_step();
  phases_.update();
}

void Reporter::count_computation(const ComputedStep& step) {
  counters_.add_compute_time(step.computed);
  accountant_.count_step(step.step, step.micro_batches, counters_.last_compute_time());
}

void Reporter::begin_evaluation() {
  counters_.begin_evaluation();
  phases_.update();
}

void Reporter::end_evaluation() {
  if (!counters_.evaluating()) return;
  const TrainingCounters::EvaluationCost cost = counters_.end_evaluation();
  phases_.update();
  records_.log_evaluation_cost(cost);
}

void Reporter::stop_clock() {
  device_timer_.synchronize();
  device_timer_.stop();
  totals_.stop_clock();
  status_.make_due();
  phases_.enter(RunPhase::finishing);
  advisor_.finish();
}

Result<> Reporter::waiting() {
  if (!session_.attached()) return {};

  const std::optional<PeerId> current = session_->group().aggregator();
  if (current && current != delivery_.aggregator()) {
    delivery_.set_aggregator(current);
    status_.make_due();
    if (current == session_.rank()) {
      // The predecessor may have failed after writing the results, but before it had told all peers.
      if (results_.written()) return results_.announce_written();
      GOSSAMER_TRY(take_over_as_aggregator());
    }
    GOSSAMER_TRY(delivery_.resend(counters_.elapsed()));
  }

  const bool has_published = status_.publish_if_due();
  if (has_published) device_timer_.split_wait();
  if (const std::optional<PeerId> aggregator = delivery_.aggregator()) {
    GOSSAMER_TRY(receiver_.poll(*aggregator, has_published));
    if (session_->group().member(*aggregator)) {
      GOSSAMER_TRY(delivery_.send_incidents());
      if (aggregator_.active()) GOSSAMER_TRY(aggregator_.receive_incidents());
    }
  }
  if (!aggregator_.active()) return {};
  aggregator_.show_graph(session_->planner().graph());
  return aggregator_.poll(session_->algorithm_state().stability());
}

Result<> Reporter::take_over_as_aggregator() {
  GOSSAMER_TRY(aggregator_.take_over(session_->group()));
  incidents_.report_unrecorded_changes();
  if (setup_.out.empty())
    log_.warn("peer {} is now the metrics aggregator", session_.rank());
  else
    log_.warn("peer {} is now the metrics aggregator and writes to {}", session_.rank(), setup_.out);
  start_aggregator();
  return {};
}

void Reporter::start_aggregator() {
  for (const auto& [incident, age] : delivery_.take_incidents()) aggregator_.record_incident(incident, age);
  aggregator_.start();
}

}  // namespace gossamer
