#include "runtime/monitoring/collector/reporter.h"

#include <fmt/format.h>

#include <cmath>
#include <filesystem>
#include <utility>

#include "base/text.h"
#include "gossip/algorithms.h"
#include "runtime/monitoring/collector/output_dir.h"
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
      intervals_(interval_options(run, setup_), [this](std::uint64_t step) { return read_counters(step); }),
      delivery_(run.membership.mode == MembershipMode::elastic, clock),
      aggregator_(run, topology, layout.size() - setup_.header_size, setup_, counters_, clock, log) {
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
  if (group.rank() == 0 && !session.group().joining()) {
    GOSSAMER_TRY_ASSIGN(const std::string directory, choose());
    setup_.out = std::filesystem::absolute(directory).string();
    for (PeerId other = 1; other < group.size(); ++other)
      GOSSAMER_TRY(group.send(other, messages::kDirectory, messages::pack_directory(setup_.out)));
    return {};
  }
  GOSSAMER_TRY(receive_directory(session));
  if (setup_.own_out) {
    std::filesystem::path own = *setup_.own_out;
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
  session_ = &session;
  rank_ = session.group().rank();
  if (!initial_summary_time_) initial_summary_time_ = summary_time(setup_.out);
  status_reports_.emplace(session, clock_, run_.timeouts.stall);
  counters_.attach([&session] { return session.stats(); });
  delivery_.connect([&session](PeerId to, std::string_view topic, std::string bytes) {
    return session.group().send(to, topic, std::move(bytes));
  });

  if (session.group().joining()) {
    delivery_.set_aggregator(std::nullopt);
    log_.info("the run is in progress; requesting the model from a neighbour");
  } else if (rank_ == 0 && !counters_.detached_at()) {
    // If rank 0 has lost a session and formed the run anew, it instead takes over its own files in waiting().
    GOSSAMER_TRY(aggregator_.open(session.group(), resumed));
    start_aggregator();
  }
  for (const Event& change : std::exchange(early_changes_, {})) membership_changed(change);
  return {};
}

void Reporter::started(std::uint64_t step, std::uint64_t taken) {
  if (!session_->group().joining() && !counters_.detached_at()) counters_.set_counted_from(step);
  counters_.start();
  intervals_.start(step, taken);
  if (speedup_estimate_) speedup_estimate_->interrupt();
  if (session_->group().joining()) {
    intervals_.set_start_time(counters_.earlier_seconds());
    delivery_.announce_join(/*is_new_process=*/!has_started_, counters_.earlier_seconds(), elapsed());
  }
  has_started_ = true;
}

void Reporter::detach() {
  end_evaluation();
  counters_.detach(/*is_member=*/session_ && session_->group().member(rank_));
  session_ = nullptr;
  status_reports_.reset();
  delivery_.disconnect();
  aggregator_.resign();
  final_stats_.reset();
  final_scalars_.clear();
}

void Reporter::save(Writer& to) const {
  counters_.save(to);
  intervals_.save(to);
}

Result<> Reporter::load(Reader& from) {
  counters_.load(from);
  intervals_.load(from);
  if (!from.ok()) return fail(Errc::corrupt, "the metrics counters in the checkpoint are truncated");
  return {};
}

// ---- Steps and records.

void Reporter::count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed) {
  advance_to(step);
  intervals_.set_steps_taken(taken);
  counters_.add_compute_time(computed);
  log("loss", loss);
}

void Reporter::time_step(std::size_t members) {
  if (!speedup_estimate_) return;
  speedup_estimate_->set_exact_steps(session_->schedule().exact_steps);
  speedup_estimate_->count_step(intervals_.step(), elapsed(), seconds(counters_.last_compute_time()), members,
                                timing_period(session_->schedule()));
  if (speedup_estimate_->take_due()) log_speedup_estimate(speedup_estimate_->text());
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
    if (status_reports_) status_reports_->count_step(value);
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

void Reporter::end_evaluation() {
  if (!evaluating()) return;
  const TrainingCounters::EvaluationCost cost = counters_.end_evaluation();
  if (cost.time == Duration() && cost.bytes_sent == 0) return;
  if (logs_to_summary()) return;  // the run's costs are complete
  intervals_.add_evaluation_cost("evaluation_seconds", seconds(cost.time));
  intervals_.add_evaluation_cost("evaluation_bytes", static_cast<double>(cost.bytes_sent));
}

// ---- Messages.

Result<> Reporter::waiting() {
  if (!session_) return {};
  if (setup_.on_wait) GOSSAMER_TRY(setup_.on_wait());

  const std::optional<PeerId> current = session_->group().aggregator();
  if (current && current != delivery_.aggregator()) {
    delivery_.set_aggregator(current);
    if (current == rank_) {
      // The predecessor may have failed after writing the results, but before it had told all peers.
      if (results_written_) return announce_written();
      GOSSAMER_TRY(take_over_as_aggregator());
    }
    GOSSAMER_TRY(delivery_.resend(elapsed()));
  }

  if (const std::optional<PeerId> aggregator = delivery_.aggregator()) {
    GOSSAMER_TRY(exchange_status_reports(*aggregator));
    if (session_->group().member(*aggregator)) {
      GOSSAMER_TRY(delivery_.send_incidents());
      if (aggregator_.active()) GOSSAMER_TRY(aggregator_.receive_incidents());
    }
  }
  if (!aggregator_.active()) return {};
  aggregator_.show_graph(session_->planner().graph());
  return aggregator_.poll(session_->schedule());
}

Result<> Reporter::take_over_as_aggregator() {
  GOSSAMER_TRY(aggregator_.take_over(session_->group()));
  delivery_.log_unrecorded_changes(log_);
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

Result<> Reporter::exchange_status_reports(PeerId aggregator) {
  const std::uint64_t step = intervals_.step();
  GOSSAMER_TRY_ASSIGN(const auto received,
                      status_reports_->exchange(step, aggregator_.run_seconds(), aggregator));
  if (received.empty()) return {};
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

  if (!results_written_) aggregator_.show_progress(step);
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
  if (event.kind == Event::Kind::quorum_lost) delivery_.log_unrecorded_changes(log_);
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

// To avoid one line per peer, only the aggregator logs the changes of other peers above debug level.
void Reporter::log_membership_change(const Event& event) {
  const bool is_own_join = event.kind == Event::Kind::joined;
  if (!aggregator_.active() && !is_own_join)
    log_.debug("{}", event.text);
  else if (!is_departure(event))
    log_.info("{}", event.text);
  else if (!event.text.empty())
    log_.warn("{}", event.text);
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
  if (error.empty() && aggregator_.active())
    add_incident(
        {Incident::Kind::checkpoint, rank_, fmt::format("saved a checkpoint at step {}", step), step});
  // With fixed membership, all peers have the same outcome, so one incident is enough.
  if (!error.empty() && (aggregator_.active() || run_.membership.mode == MembershipMode::elastic))
    add_incident({Incident::Kind::checkpoint_failure, rank_,
                  fmt::format("the checkpoint at step {} failed: {}", step, error), step});
}

void Reporter::resumed(std::uint64_t step) {
  if (aggregator_.active())
    add_incident(
        {Incident::Kind::resume, rank_, fmt::format("resumed from the checkpoint at step {}", step), step});
}

void Reporter::failed(const Error& reason) {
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
  status_reports_->send_next_now();
  if (speedup_estimate_) final_speedup_estimate_ = speedup_estimate_->text();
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
  return summary;
}

Result<> Reporter::write_results(const FinalResults& results) {
  send_row();
  PeerSummary own = summary();
  own.loss = results.local.loss;
  own.accuracy = results.local.accuracy;
  own.distance = results.distance;
  own.scalars = final_scalars_;
  GOSSAMER_TRY(delivery_.send_summary(own));

  // Any peer may become the aggregator during this wait.
  GOSSAMER_TRY(session_->group().wait([this] {
    if (!results_written_) results_written_ = !session_->group().receive(messages::kWritten).empty();
    return results_written_ || (aggregator_.active() && aggregator_.has_all_summaries());
  }));
  if (results_written_) return {};

  aggregator_.write_results(results, session_->group().server(), final_speedup_estimate_);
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
