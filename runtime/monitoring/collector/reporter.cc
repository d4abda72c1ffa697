#include "runtime/monitoring/collector/reporter.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <utility>

#include "base/input_limits.h"
#include "base/text.h"
#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/bottleneck.h"
#include "runtime/options/composition.h"
#include "runtime/plan/link_model.h"
#include "runtime/session/exchange/planner.h"

namespace gossamer {
namespace {

// The number of steps that the speedup estimate times together.
std::uint64_t timing_period(const SynchronizationOptions& schedule) {
  constexpr std::uint64_t kAsynchronousExchanges = 8;  // the step of such a job advances unevenly
  if (schedule.mode == Synchronization::async) return kAsynchronousExchanges * schedule.local_steps;
  return schedule.local_steps;
}

// Returns the modification time of the summary in `directory`, or 0 if there is none.
std::int64_t summary_time(const std::string& directory) {
  if (directory.empty()) return 0;
  std::error_code error;
  const auto time = std::filesystem::last_write_time(directory + "/" + kSummaryFile, error);
  return error ? 0 : time.time_since_epoch().count();
}

std::optional<Incident::Kind> incident_kind(Event::Kind kind) {
  switch (kind) {
    case Event::Kind::died: return Incident::Kind::failure;
    case Event::Kind::left:
    case Event::Kind::aborted: return Incident::Kind::departure;
    case Event::Kind::entered: return Incident::Kind::join;
    case Event::Kind::hung: return Incident::Kind::hang;
    case Event::Kind::quorum_lost: return Incident::Kind::quorum_loss;
    case Event::Kind::reconnected: return Incident::Kind::reconnect;
    case Event::Kind::bad_update: return Incident::Kind::bad_update;
    default: return std::nullopt;
  }
}

double mean_reported_loss(const std::map<PeerId, StatusReport>& reports) {
  double sum = 0;
  double count = 0;
  for (const auto& [peer, report] : reports) {
    if (std::isnan(report.loss)) continue;
    sum += report.loss;
    ++count;
  }
  return count > 0 ? sum / count : kUnknown;
}

std::unique_ptr<ProgressDisplay> make_display(ProgressOutput output, Log& log) {
  if (output == ProgressOutput::exclusive)
    return std::make_unique<ProgressDisplay>(make_status_line(STDOUT_FILENO, StatusLine::Mode::terminal));
  return std::make_unique<ProgressDisplay>(make_program_status_line(process_environment(), log));
}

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
    : run_(run),
      setup_(std::move(setup)),
      clock_(clock),
      log_(log),
      counters_(clock),
      accountant_(clock),
      intervals_(interval_options(run, setup_), [this](std::uint64_t step) { return read_counters(step); }),
      delivery_(run.membership.mode == MembershipMode::elastic, clock),
      aggregator_(run, topology, layout.size() - setup_.header_size, setup_, counters_, accountant_, clock,
                  log),
      progress_(clock, [this] {
        return ProgressTracker::Counters{elapsed(), seconds(stats().waited), session_->sending_times()};
      }) {
  progress_.set_total(setup_.length.steps);
  if (find_algorithm(run.algorithm)->exchanges != Exchanges::model || topology.peer_count() == 1) return;
  speedup_estimate_.emplace(run.synchronization.exact_steps, [this] {
    const SessionStats now = stats();
    return SpeedupEstimate::Counters{static_cast<double>(now.bytes_sent), seconds(now.waited)};
  });
}

// ---- Starting and rejoining.

Result<> Reporter::share_directory(ExchangeSession& session,
                                   const std::function<Result<std::string>()>& choose) {
  Group& group = session.group();
  if (group.rank() == group.root() && !group.joining()) {
    GOSSAMER_TRY_ASSIGN(const std::string directory, choose());
    setup_.out = std::filesystem::absolute(directory).string();
    for (PeerId other = group.rank() + 1; other < group.size(); ++other)
      GOSSAMER_TRY(group.send(other, messages::kDirectory, messages::pack_directory(setup_.out)));
    return {};
  }
  const std::string given = setup_.own_out.value_or(setup_.out);
  GOSSAMER_TRY(receive_directory(session));
  if (has_foreign_members()) {  // even the last part of the received path could name another job here
    setup_.out = given;
    if (given.empty()) {
      GOSSAMER_TRY_ASSIGN(setup_.out, choose());
    }
    setup_.out = std::filesystem::absolute(setup_.out).string();
  } else if (setup_.own_out) {
    std::filesystem::path own = given;
    if (own.empty()) own = "out" / std::filesystem::path(setup_.out).filename();
    setup_.out = std::filesystem::absolute(own).string();
  }
  return make_output_directory(setup_.out);  // the file system may not be shared
}

Result<> Reporter::receive_directory(ExchangeSession& session) {
  // The aggregator sends the directory to each rejoining peer, but may exit before it does.
  const Time deadline = clock_.now() + run_.timeouts.join;
  std::optional<std::string> message;
  GOSSAMER_TRY(session.group().wait([&] {
    for (auto& [peer, bytes] : session.group().receive(messages::kDirectory)) message = std::move(bytes);
    return message || !setup_.out.empty() || (session.group().joining() && clock_.now() > deadline);
  }));
  if (message) {
    GOSSAMER_TRY_ASSIGN(setup_.out, messages::unpack_directory(*message));
  }
  if (setup_.out.empty())
    return fail(Errc::timed_out, fmt::format("did not receive the output directory from the running peers "
                                             "within {:g} s (timeouts.join); increase that timeout or, with "
                                             "`gossamer peer`, pass it with --out",
                                             seconds(run_.timeouts.join)));
  return {};
}

Result<> Reporter::begin(ExchangeSession& session, std::optional<std::uint64_t> resumed) {
  const bool ends_dry_run = session_ != nullptr;
  session_ = &session;
  rank_ = session.group().rank();
  accountant_.set_rank(rank_);
  if (!initial_summary_time_) initial_summary_time_ = summary_time(setup_.out);
  status_reports_.emplace(session, clock_, run_.timeouts.stall, peer_names());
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
    if (rank_ == session.group().root()) {
      GOSSAMER_TRY(aggregator_.open(session.group(), resumed));
      start_aggregator();
    }
  }
  for (const Event& change : std::exchange(early_changes_, {})) membership_changed(change);

  if (setup_.output != ProgressOutput::none && !display_) {
    display_ = make_display(setup_.output, log_);
    has_separate_output_ = has_separate_output(process_environment());
  }
  if (session.group().joining()) stage_ = RunPhase::joining;
  update_phase();
  return {};
}

void Reporter::started(std::uint64_t step, std::uint64_t taken) {
  if (!session_->group().joining() && !counters_.detached_at()) {
    counters_.set_counted_from(step);
    if (step > 0 && aggregator_.active()) aggregator_.continue_job(step);
  }
  counters_.start();
  intervals_.start(step, taken);
  if (speedup_estimate_) speedup_estimate_->interrupt();
  if (session_->group().joining()) {
    intervals_.set_start_time(counters_.earlier_seconds());
    delivery_.announce_join(/*is_new_process=*/!has_started_, counters_.earlier_seconds(), elapsed());
  }
  has_started_ = true;
  has_stepped_ = false;
  progress_.restart(step);
  stage_ = session_->group().member(rank_) ? RunPhase::training : RunPhase::joining;
  if (stage_ == RunPhase::training) has_been_member_ = true;
  update_phase();
}

void Reporter::detach() {
  end_evaluation();
  update_account_traffic();
  accountant_.lose_session();
  counters_.detach(/*is_member=*/session_ && session_->group().member(rank_));
  session_ = nullptr;
  status_reports_.reset();
  delivery_.disconnect();
  aggregator_.resign();
  final_stats_.reset();
  final_scalars_.clear();
  stage_ = RunPhase::joining;
  update_phase();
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

// ---- Steps and records.

void Reporter::count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed,
                          std::uint64_t micro_batches) {
  if (aggregator_.active()) aggregator_.continue_job(counted_from());  // it may have had no checkpoint
  advance_to(step);
  intervals_.set_steps_taken(taken);
  counters_.add_compute_time(computed);
  accountant_.count_step(step, micro_batches, counters_.last_compute_time());
  micro_batches_ = micro_batches;
  log("loss", loss);

  const SynchronizationOptions schedule = session_->schedule();
  const bool is_exact = step <= schedule.exact_steps;
  progress_.count_step(step, seconds(counters_.last_compute_time()), is_exact ? 1 : timing_period(schedule));
  if (step >= schedule.exact_steps && progress_.phase() == RunPhase::exact_start) progress_.restart(step);
  // However short the steps are, the aggregator must know this peer's speed before it names the bottleneck.
  constexpr std::uint64_t kStepsUntilSpeedIsKnown = 16;
  if (!has_stepped_ || progress_.counted_steps() == kStepsUntilSpeedIsKnown) next_status_ = {};
  has_stepped_ = true;
  update_phase();
}

void Reporter::time_step(std::size_t members, std::uint64_t shares_since) {
  if (!speedup_estimate_) return;
  speedup_estimate_->set_shares(shares_since);
  speedup_estimate_->set_exact_steps(session_->schedule().exact_steps);
  if (session_->has_slow_link())
    speedup_estimate_->set_predicted_all_reduce(
        session_->planner().plan().measured.network.exact_step_seconds);
  if (const FragmentSchedule fragments = session_->planner().fragments();
      fragments.gradual || fragments.history) {
    // The waits for larger fragments must not count towards the time left or the bottleneck.
    if (speedup_estimate_->set_fragments(fragments.count_in(stats().next_round)))
      progress_.restart(intervals_.step());
  }
  speedup_estimate_->count_step(intervals_.step(), elapsed(), seconds(counters_.last_compute_time()), members,
                                timing_period(session_->schedule()));
  if (!speedup_estimate_->take_due()) return;
  log_speedup_estimate(speedup_text());
  log_speedup_estimate(imbalance_text());
}

std::string Reporter::describe_plan(const ExchangeSession& session) const {
  return session.planner().describe([this](PeerId peer) { return describe_peer(peer, peer_names()); });
}

std::string Reporter::speedup_text() const {
  const std::string estimate = speedup_estimate_->text();
  if (estimate.empty() || !aggregator_.active()) return estimate;
  const bool is_asynchronous = session_->schedule().mode == Synchronization::async;
  const std::string bottleneck =
      describe_bottleneck(status_reports_->latest(), session_->uplinks(), peer_names(), is_asynchronous,
                          /*advises_smaller_batch=*/!run_.balance.enabled() && imbalance_text().empty());
  if (bottleneck.empty()) return estimate;
  return estimate + "; " + bottleneck;
}

std::string Reporter::imbalance_text() const {
  const bool is_asynchronous = session_->schedule().mode == Synchronization::async;
  if (!aggregator_.active() || is_asynchronous || run_.balance.enabled()) return "";
  return describe_imbalance(status_reports_->latest(), micro_batches_,
                            std::bind_front(recommend, std::cref(run_)));
}

void Reporter::log_speedup_estimate(const std::string& text) {
  if (aggregator_.active() && !text.empty()) log_.info("step {}: {}", intervals_.step(), text);
}

void Reporter::advance_to(std::uint64_t step) {
  intervals_.advance_to(step);
  delivery_.send_records(intervals_.take_ready());
}

void Reporter::log(std::string_view name, double value) {
  if (std::isnan(value)) return;
  if (name == "agreement" && speedup_estimate_) speedup_estimate_->set_agreement(value);
  if (name == "loss") {
    intervals_.add_loss(value);
    progress_.add_loss(value);
  } else if (logs_to_summary()) {
    final_scalars_[std::string(name)] = value;
  } else if (session_ && (evaluating() || final_stats_)) {
    intervals_.log_evaluation(name, value);
  } else {
    intervals_.log(name, value);
  }
}

void Reporter::record(std::uint64_t step, double learning_rate) {
  intervals_.open_record(step, learning_rate);
  delivery_.send_records(intervals_.take_ready());
}

void Reporter::add_sketch(std::vector<double> sketch) {
  intervals_.add_sketch(std::move(sketch));
  delivery_.send_records(intervals_.take_ready());
}

void Reporter::send_row() {
  intervals_.close_record();
  delivery_.send_records(intervals_.take_ready());
}

std::optional<IntervalRecord> Reporter::read_counters(std::uint64_t step) const {
  if (!session_) return std::nullopt;
  const SessionStats totals = stats();
  IntervalRecord record{.peer = rank_,
                        .step = step,
                        .round = totals.rounds,
                        .epoch = epoch(step),
                        .seconds = elapsed(),
                        .learning_rate = kUnknown,
                        .samples_per_s = kUnknown,
                        .bytes_sent = totals.bytes_sent + node_counts_.bytes_sent,
                        .bytes_received = totals.bytes_received + node_counts_.bytes_received,
                        .staleness = totals.staleness};
  if (totals.rounds > 0)
    record.correction_norm = std::hypot(totals.correction_norm, node_counts_.correction_norm);
  return record;
}

void Reporter::set_node_counts(const NodeCounts& others) {
  node_counts_ = others;
  account_for_node(others);
}

void Reporter::account_for_node(const NodeCounts& others) {
  accountant_.set_node_traffic({others.all_bytes_sent, others.all_bytes_received});
}

SessionStats Reporter::stats() const {
  SessionStats stats = counters_.total_stats();
  stats.all_bytes_sent += accountant_.earlier_traffic().sent;
  stats.all_bytes_received += accountant_.earlier_traffic().received;
  return stats;
}

void Reporter::update_account_traffic() {
  const SessionStats stats = training_stats();
  accountant_.set_session_traffic({stats.all_bytes_sent, stats.all_bytes_received});
}

Time Reporter::compute_clock() const {
  if (!session_) return clock_.now();
  return clock_.now() + -counters_.training_wait(session_->waited());
}

void Reporter::begin_evaluation() {
  counters_.begin_evaluation();
  update_phase();
}

void Reporter::end_evaluation() {
  if (!evaluating()) return;
  const TrainingCounters::EvaluationCost cost = counters_.end_evaluation();
  update_phase();
  if (cost.time == Duration() && cost.bytes_sent == 0) return;
  if (logs_to_summary()) return;  // the run's costs are complete
  intervals_.add_evaluation_cost("evaluation_seconds", seconds(cost.time));
  intervals_.add_evaluation_cost("evaluation_bytes", static_cast<double>(cost.bytes_sent));
}

// ---- Progress.

void Reporter::set_planned_steps(std::uint64_t steps) {
  const std::uint64_t before = progress_.total();
  progress_.set_total(steps);
  if (progress_.total() != before) publish_status_now();
}

Reporter::PhaseScope::PhaseScope(Reporter& reporter, RunPhase phase)
    : reporter_(reporter), outer_(std::exchange(reporter.scoped_phase_, phase)) {
  reporter_.update_phase();
}

Reporter::PhaseScope::~PhaseScope() {
  reporter_.scoped_phase_ = outer_;
  reporter_.update_phase();
}

PeerNames Reporter::peer_names() const {
  return [this](PeerId peer) {
    const std::string name = given_name(run_.topology, peer);
    if (!name.empty() || !session_ || peer >= session_->group().size()) return name;
    return session_->group().host(peer);
  };
}

RunPhase Reporter::current_phase() const {
  if (stage_ == RunPhase::joining) return stage_;
  if (scoped_phase_) return *scoped_phase_;
  if (evaluating()) return RunPhase::evaluating;
  if (stage_ == RunPhase::training && intervals_.step() < session_->schedule().exact_steps &&
      !is_elastic_all_reduce(run_))
    return RunPhase::exact_start;
  return stage_;
}

TimeUse Reporter::current_time_use() const {
  if (stage_ == RunPhase::joining) return has_been_member_ ? TimeUse::absence : TimeUse::start;
  if (stage_ == RunPhase::starting || scoped_phase_ == RunPhase::loading) return TimeUse::start;
  if (evaluating()) return TimeUse::evaluation;
  return stage_ == RunPhase::finishing ? TimeUse::finish : TimeUse::waiting;
}

void Reporter::update_phase() {
  accountant_.spend_on(current_time_use());
  const RunPhase phase = current_phase();
  if (phase == progress_.phase()) return;
  progress_.set_phase(phase);
  publish_status_now();
}

// The peer may not get to send another report until its new phase or its first step ends. In a simulation,
// saving and evaluating take no time, and must not affect the timing of other messages.
void Reporter::publish_status_now() {
  if (run_.simulated) return;
  next_status_ = {};
  publish_status_if_due();
}

// The final average sends at most the bytes of a float32 all-reduce. Returns 0 unless the links are measured.
double Reporter::final_average_seconds() const {
  const std::vector<ProbedLink>& links = session_->planner().plan().measured.network.links;
  if (links.empty() || session_->exchanges_gradients()) return 0;
  const auto bytes = static_cast<double>(session_->model_size() * sizeof(float));
  return estimate_all_reduce(links, session_->group().size(), bytes);
}

StatusReport Reporter::take_status() {
  if (!session_) return progress_.take_report(intervals_.step(), /*exact_steps=*/0);
  StatusReport report = progress_.take_report(intervals_.step(), session_->schedule().exact_steps);
  SessionStats stats = training_stats();
  if (const SynchronizationOptions schedule = session_->schedule(); report.step > schedule.exact_steps) {
    const double slowest_compute_s = compute_seconds(session_->planner().plan().measured).value_or(0);
    report.left_s =
        seconds_left_with_fragments(report, session_->planner().fragments(), stats.next_round,
                                    schedule.local_steps, std::max(report.compute_s, slowest_compute_s));
  }
  report.left_s += final_average_seconds();
  accountant_.set_session_traffic({stats.all_bytes_sent, stats.all_bytes_received});
  report.accounts = aggregator_.active() ? accountant_.all() : accountant_.own();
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

// Returns whether a report was due.
bool Reporter::publish_status_if_due() {
  if (clock_.now() < next_status_) return false;
  next_status_ = clock_.now() + status_report_interval(run_.topology.peers);
  const StatusReport report = take_status();
  if (session_ && delivery_.aggregator()) status_reports_->send(report, *delivery_.aggregator());
  if (aggregator_.active()) aggregator_.show_status_report(rank_, report);
  if (display_) show_status(report);
  return true;
}

// Of the peers that share an output, the aggregator speaks for all, except about what concerns only one.
void Reporter::show_status(const StatusReport& report) {
  const auto has_two_ends = [](const TransferStatus& transfer) { return transfer.peer.has_value(); };
  const bool has_own_news =
      report.phase == RunPhase::joining || std::ranges::any_of(report.transfers, has_two_ends);
  if (!aggregator_.active() && !has_separate_output_ && !has_own_news) return display_->set(std::nullopt);

  Status status;
  if (aggregator_.active() && setup_.output == ProgressOutput::exclusive) status = aggregator_.latest();
  status.phase = phase_name(report.phase);
  status.step = report.step;
  status.steps = report.steps;
  status.epoch = epoch(report.step);
  status.loss = aggregator_.active() ? mean_reported_loss(status_reports_->latest()) : report.loss;
  status.elapsed_s = report.seconds;
  status.step_s = report.step_s;
  status.left_s = report.left_s;
  StatusReport shown = report;
  if (status_reports_) shown.waiting_for = status_reports_->causes_of_wait(report);
  status.activity = describe_activity(shown, peer_names());
  display_->set(std::move(status));
}

// ---- Messages.

Result<> Reporter::waiting() {
  if (!session_) return {};
  if (setup_.on_wait) GOSSAMER_TRY(setup_.on_wait());

  const std::optional<PeerId> current = session_->group().aggregator();
  if (current && current != delivery_.aggregator()) {
    delivery_.set_aggregator(current);
    next_status_ = {};
    if (current == rank_) {
      // The predecessor may have failed after writing the results, but before it had told all peers.
      if (results_written_) return announce_written();
      GOSSAMER_TRY(take_over_as_aggregator());
    }
    GOSSAMER_TRY(delivery_.resend(elapsed()));
  }

  const bool has_published = publish_status_if_due();
  if (const std::optional<PeerId> aggregator = delivery_.aggregator()) {
    GOSSAMER_TRY(receive_status_reports(*aggregator, has_published));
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
  log_unrecorded_changes();
  for (const auto& [change, age] : delivery_.unrecorded_changes()) aggregator_.record_incident(change, age);
  if (setup_.out.empty())
    log_.warn("peer {} is now the metrics aggregator", rank_);
  else
    log_.warn("peer {} is now the metrics aggregator and writes to {}", rank_, setup_.out);
  start_aggregator();
  return {};
}

void Reporter::start_aggregator() {
  for (const auto& [incident, age] : delivery_.take_incidents()) aggregator_.record_incident(incident, age);
  aggregator_.start();
}

Result<> Reporter::receive_status_reports(PeerId aggregator, bool has_published) {
  const std::uint64_t step = intervals_.step();
  GOSSAMER_TRY_ASSIGN(const auto received, status_reports_->receive());
  for (const auto& [peer, report] : received) {
    accountant_.merge(report.accounts);
    if (peer == aggregator && !aggregator_.active()) aggregator_.back_up_accounts();
    // A simulation has no status lines.
    if (aggregator_.active() && !run_.simulated) status_reports_->explain_wait(peer, report);
  }
  if (received.empty() && !(has_published && aggregator_.active())) return {};
  if (aggregator_.active())
    for (const auto& [peer, report] : received) aggregator_.show_status_report(peer, report);

  if (const auto stall = status_reports_->stalls(aggregator)) {
    if (stall->over) {
      log_.info("{}", stall->text);
      add_incident({Incident::Kind::stall_end, rank_, stall->text, step});
    } else {
      log_.warn("{}", stall->text);
      add_incident({Incident::Kind::stall, rank_, stall->text, step});
    }
  }
  if (!aggregator_.active()) return {};

  const Duration deadlock_time = status_reports_->deadlock_time(run_.membership.min_peers);
  if (deadlock_time < run_.timeouts.hang) return {};
  return fail(Errc::timed_out,
              fmt::format("all peers have been waiting for each other for {}; check the data network and the "
                          "checkpoint storage, or increase timeouts.hang",
                          format_duration(seconds(deadlock_time))));
}

// ---- Incidents.

void Reporter::event(const Event& event) {
  if (event.kind == Event::Kind::aggregator) return;  // the new aggregator logs this
  if (event.kind == Event::Kind::stalled) {
    log_.debug("{}", event.text);  // the status reports yield a better message, which names the straggler
    return;
  }
  const bool all_peers_see_it = event.kind < Event::Kind::hung;
  if (all_peers_see_it) {
    membership_changed(event);
    return;
  }
  // Without a quorum, no new aggregator will take over and log the failures that have caused this.
  if (event.kind == Event::Kind::quorum_lost) log_unrecorded_changes();
  log_.warn("{}", event.text);
  if (const auto kind = incident_kind(event.kind))
    add_incident({*kind, event.peer, event.text, intervals_.step()});
}

void Reporter::membership_changed(const Event& event) {
  const std::optional<Incident::Kind> kind = incident_kind(event.kind);
  const bool has_begun = session_ || counters_.detached_at();
  if (kind && !has_begun) {
    early_changes_.push_back(event);
    return;
  }
  log_membership_change(event);
  if (!aggregator_.active()) {
    if (kind) delivery_.observe_change({*kind, event.peer, event.text, intervals_.step(), incident_time()});
    return;
  }
  if (kind) aggregator_.record_incident({*kind, event.peer, event.text, intervals_.step()});
  if (is_departure(event)) status_reports_->gone(event.peer);
  aggregator_.membership_changed(event);
}

// Of the peers that share an output, only the aggregator logs the changes of other peers above debug level.
void Reporter::log_membership_change(const Event& event) {
  const bool is_own_join = event.kind == Event::Kind::joined;
  if (!aggregator_.active() && !has_separate_output_ && !is_own_join)
    log_.debug("{}", event.text);
  else if (!is_departure(event))
    log_.info("{}", event.text);
  else if (!event.text.empty())
    log_.warn("{}", event.text);
}

// Logs the changes that the lost aggregator would have logged for this peer.
void Reporter::log_unrecorded_changes() {
  if (!has_separate_output_) delivery_.log_unrecorded_changes(log_);
}

// This peer's training time in seconds. It stands still between two sessions.
double Reporter::incident_time() const {
  if (!session_ && counters_.detached_at()) return *counters_.detached_at();
  return elapsed();
}

void Reporter::add_incident(Incident incident) {
  if (aggregator_.active()) {
    aggregator_.record_incident(std::move(incident));
  } else {
    incident.seconds = incident_time();
    delivery_.queue_incident(std::move(incident));
  }
}

void Reporter::checkpoint_completed(std::uint64_t step, const std::string& error) {
  if (aggregator_.active()) aggregator_.save_accounts();
  if (error.empty() && aggregator_.active())
    add_incident(
        {Incident::Kind::checkpoint, rank_, fmt::format("saved a checkpoint at step {}", step), step});
  // With fixed membership, all peers have the same outcome, so one incident is enough.
  if (!error.empty() && (aggregator_.active() || run_.membership.mode == MembershipMode::elastic))
    add_incident({Incident::Kind::checkpoint_failure, rank_,
                  fmt::format("the checkpoint at step {} failed: {}", step, error), step});
}

void Reporter::resumed(std::uint64_t step) {
  if (!aggregator_.active()) return;
  aggregator_.continue_job(step);
  add_incident(
      {Incident::Kind::resume, rank_, fmt::format("resumed from the checkpoint at step {}", step), step});
}

void Reporter::failed(const Error& reason) {
  end_display();
  const Incident stop{Incident::Kind::stop, rank_, fmt::format("peer {} stopped: {}", rank_, reason.message),
                      intervals_.step(), aggregator_.run_seconds()};
  if (aggregator_.active()) {
    aggregator_.failed(reason, stop);
    return;
  }
  // With fixed membership, a lost aggregator has no successor, so rank 1 records why the run ended.
  const bool lost_a_peer = reason.code == Errc::peer_gone || reason.code == Errc::timed_out;
  if (rank_ == 1 && lost_a_peer && !setup_.out.empty()) (void)append_incident(setup_.out, stop).has_value();
}

// ---- Finishing.

void Reporter::stop_clock() {
  final_seconds_ = elapsed();
  final_waited_ = stats().waited;
  stage_ = RunPhase::finishing;
  next_status_ = {};
  update_phase();
  final_imbalance_ = imbalance_text();
  if (speedup_estimate_) final_speedup_estimate_ = speedup_text();
  log_speedup_estimate(final_speedup_estimate_);
}

PeerSummary Reporter::summary() const {
  if (!session_) return {};  // the peer has failed before begin()
  const SessionStats totals = final_stats_ ? *final_stats_ : stats();
  PeerSummary summary{.peer = rank_,
                      .host = session_->group().host(rank_),
                      .steps = intervals_.steps_taken(),
                      .rounds = totals.rounds,
                      .samples = setup_.samples,
                      .bytes_sent = totals.bytes_sent + node_counts_.bytes_sent,
                      .bytes_received = totals.bytes_received + node_counts_.bytes_received,
                      .wall_s = elapsed(),
                      .compute_s = seconds(counters_.compute_time()),
                      .wait_s = seconds(totals.waited)};
  if (final_stats_) {
    summary.wall_s = final_seconds_;
    summary.wait_s = seconds(final_waited_);
  }
  summary.phases = progress_.seconds_by_phase();
  summary.shares_dataset = shares_dataset_;
  return summary;
}

Result<> Reporter::write_results(const FinalResults& results) {
  send_row();
  PeerSummary own = summary();
  own.loss = results.local.loss;
  own.accuracy = results.local.accuracy;
  own.distance = results.distance;
  own.scalars = final_scalars_;
  update_account_traffic();
  own.accounts = accountant_.own();
  GOSSAMER_TRY(delivery_.send_summary(own));

  // Any peer may become the aggregator during this wait.
  GOSSAMER_TRY(session_->group().wait([this] {
    if (!results_written_) results_written_ = !session_->group().receive(messages::kWritten).empty();
    return results_written_ || (aggregator_.active() && aggregator_.has_all_summaries());
  }));
  if (results_written_) return {};

  if (display_ && setup_.output == ProgressOutput::exclusive) display_->finish(aggregator_.latest());
  const std::string plan = run_.open.measures_links ? describe_plan(*session_) : "";
  aggregator_.write_results(results, session_->group().server(), final_speedup_estimate_, plan,
                            final_imbalance_);
  results_written_ = true;
  return announce_written();
}

Result<> Reporter::announce_written() {
  for (PeerId peer = 0; peer < session_->group().size(); ++peer)
    if (peer != rank_) GOSSAMER_TRY(session_->group().send(peer, messages::kWritten, ""));
  return {};
}

void Reporter::write_last_records() {
  if (aggregator_.active()) aggregator_.write_last_records();
}

bool Reporter::run_finished() const {
  const std::int64_t time = summary_time(setup_.out);
  return initial_summary_time_ && time != 0 && time != *initial_summary_time_;
}

}  // namespace gossamer
