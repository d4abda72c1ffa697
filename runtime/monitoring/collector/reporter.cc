#include "runtime/monitoring/collector/reporter.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <filesystem>
#include <numeric>
#include <utility>

#include "base/text.h"
#include "gossip/algorithms.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/report/table.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kIntervalsPerRun = 100;
constexpr std::uint64_t kIntervalsPerDoubling = 32;  // if the run length is unknown
// Long runs start with shorter intervals to give early feedback.
constexpr std::uint64_t kFirstInterval = 10, kFirstIntervalsPerDoubling = 8;
constexpr std::size_t kRowsKept = 1000;
// A scalar that is logged in this many steps of an interval is averaged, which bounds the number of records.
constexpr std::uint64_t kMaxLoggedSteps = 32;

// The step of an asynchronous job advances unevenly, so several are timed together.
std::uint64_t timing_period(const SynchronizationOptions& schedule) {
  return std::uint64_t{schedule.local_steps} * (schedule.mode == Synchronization::async ? 8 : 1);
}

bool is_evaluation(std::string_view name) { return name == "test_loss" || name == "accuracy"; }

std::int64_t summary_time(const std::string& directory) {
  std::error_code error;
  const auto time = std::filesystem::last_write_time(directory + "/" + kSummaryFile, error);
  return error || directory.empty() ? 0 : time.time_since_epoch().count();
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

}  // namespace

Reporter::Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
                   const Clock& clock, Log& log)
    : run_(run),
      topology_(topology),
      parameters_(layout.size() - setup.header_size),
      setup_(std::move(setup)),
      clock_(clock),
      log_(log) {
  interval_ = run.report.interval_steps;
  if (interval_ == 0 && setup_.length.steps > 0)
    interval_ = std::max<std::uint64_t>(1, setup_.length.steps / kIntervalsPerRun);
  if (find_algorithm(run.algorithm)->exchanges != Exchanges::model || topology.peer_count() == 1) return;
  verdict_.emplace(run.synchronization.exact_steps, [this] {
    const SessionStats now = stats();
    return SpeedupEstimate::Counters{static_cast<double>(now.bytes_sent), seconds(now.waited)};
  });
}

Result<> Reporter::share_directory(ExchangeSession& session,
                                   const std::function<Result<std::string>()>& choose) {
  if (session.group().rank() == 0 && !session.group().joining()) {
    GOSSAMER_TRY_ASSIGN(const std::string directory, choose());
    setup_.out = std::filesystem::absolute(directory).string();
    for (PeerId other = 1; other < session.group().size(); ++other)
      GOSSAMER_TRY(session.group().send(other, messages::kDirectory, setup_.out));
    return {};
  }
  // The aggregator greets a rejoining peer with the directory, but may exit before it does.
  const Time deadline = clock_.now() + run_.timeouts.join;
  GOSSAMER_TRY(session.group().wait([&] {
    for (auto& [peer, directory] : session.group().receive(messages::kDirectory))
      setup_.out = std::move(directory);
    return !setup_.out.empty() || (session.group().joining() && clock_.now() > deadline);
  }));
  if (setup_.out.empty())
    return fail(Errc::timed_out, fmt::format("did not receive the output directory from the running peers "
                                             "within {:g} s (timeouts.join); increase that timeout or, with "
                                             "`gossamer peer`, pass it with --out",
                                             seconds(run_.timeouts.join)));
  if (setup_.own_out) {
    std::filesystem::path own = *setup_.own_out;
    if (own.empty()) own = "out" / std::filesystem::path(setup_.out).filename();
    setup_.out = std::filesystem::absolute(own).string();
  }
  return make_output_directory(setup_.out);  // the file system may not be shared
}

Result<> Reporter::begin(ExchangeSession& session, std::optional<std::uint64_t> resumed) {
  session_ = &session;
  rank_ = session.group().rank();
  if (!old_summary_) old_summary_ = summary_time(setup_.out);
  status_reports_.emplace(session, clock_, run_.timeouts.stall);
  started_ = clock_.now();
  if (detached_at_) before_ = *detached_at_;
  if (session.group().joining()) {
    known_aggregator_.reset();
    log_.info("the run is in progress; requesting the model from a neighbour");
  } else if (rank_ == 0 && !detached_at_) {  // a peer that has formed the run again takes over in waiting()
    GOSSAMER_TRY(become_aggregator(false, resumed));
  }
  for (const Event& early : std::exchange(early_changes_, {})) event(early);
  return {};
}

void Reporter::detach() {
  end_evaluation();
  if (session_ && (session_->group().member(rank_) || !detached_at_)) detached_at_ = totals();
  excluded_ = {};
  session_ = nullptr;
  status_reports_.reset();
  known_aggregator_.reset();
  observers_.clear();
  status_.reset();
  aggregator_.reset();
  directory_lock_.reset();
  final_stats_.reset();
  final_scalars_.clear();
  packed_summary_.clear();
}

void Reporter::started(std::uint64_t step, std::uint64_t taken) {
  started_ = clock_.now();
  if (verdict_) verdict_->interrupt();
  steps_ = interval_step_ = sent_step_ = step;
  taken_ = interval_taken_ = taken;
  if (!session_->group().joining() && !detached_at_) counted_from_ = step;
  detached_at_.reset();
  const bool is_new_process = !std::exchange(has_started_, true);
  if (!session_->group().joining()) return;
  using Origin = messages::ClockReading::Origin;
  if (!clock_reading_) clock_reading_ = {.origin = is_new_process ? Origin::this_join : Origin::run};
  clock_reading_->joined_at = interval_seconds_ = before_.seconds;
  send_clock_reading();
}

void Reporter::send_clock_reading() {
  if (!clock_reading_ || !known_aggregator_) return;
  clock_reading_->now = elapsed();
  Writer message;
  message.text(messages::pack(*clock_reading_));
  (void)session_->group().send(*known_aggregator_, messages::kRecord, message.string()).has_value();
  using Origin = messages::ClockReading::Origin;
  if (clock_reading_->origin == Origin::this_join) clock_reading_->origin = Origin::earlier_join;
}

Result<> Reporter::untimed(const std::function<Result<>()>& work) {
  const Before start = totals();
  const Result<> status = work();
  const Before end = totals();
  before_.seconds -= end.seconds - start.seconds;
  before_.waited -= end.waited - start.waited;
  return status;
}

// A record stays open for as long as its step repeats.
void Reporter::advance_to(std::uint64_t step) {
  if (step <= steps_) return;
  send_row();
  steps_ = step;
}

void Reporter::count_step(std::uint64_t step, std::uint64_t taken, double loss, Duration computed) {
  advance_to(step);
  taken_ = taken;
  step_computed_ = std::max(Duration(), computed - std::exchange(evaluated_time_, {}));
  computed_ += step_computed_;
  log("loss", loss);
}

void Reporter::time_step(std::size_t members) {
  if (!verdict_) return;
  verdict_->count_step(steps_, elapsed(), seconds(step_computed_), members,
                       timing_period(session_->schedule()));
  if (verdict_->take_due()) log_verdict(verdict_->text());
}

void Reporter::log_verdict(const std::string& text) {
  if (aggregator_ && !text.empty()) log_.info("step {}: {}", steps_, text);
}

void Reporter::log(std::string_view name, double value) {
  if (std::isnan(value)) return;
  if (name == "agreement" && verdict_) verdict_->set_agreement(value);
  if (name == "loss") {
    interval_loss_ += value;
    ++losses_;
    if (status_reports_) status_reports_->count_step(value);
    return;
  }
  if (final_stats_ && setup_.defer_records)
    return (void)final_scalars_.insert_or_assign(std::string(name), value);
  if (session_ && (evaluation_ || final_stats_)) return evaluated(name).push_back(value);
  auto& by_step = logged_[std::string(name)];
  const bool full = by_step.size() > kMaxLoggedSteps;
  (full ? by_step.rbegin()->second : by_step[steps_]).push_back(value);
  if (setup_.defer_records && session_ && !full && !row_ && !logged_rows_.contains(steps_))
    logged_rows_[steps_] = counters(steps_);
}

std::vector<double>& Reporter::evaluated(std::string_view name) {
  if (!row_ && !logged_rows_.contains(steps_)) logged_rows_[steps_] = counters(steps_);
  return evaluated_[std::string(name)][steps_];
}

void Reporter::begin_evaluation() { evaluation_ = Evaluating{clock_.now(), training_stats()}; }

void Reporter::begin_evaluation_traffic() {
  evaluation_ = Evaluating{evaluation_->since, training_stats(), true};
}

void Reporter::end_evaluation() {
  if (!evaluation_) return;
  const SessionStats total = session_->stats(), training = training_stats();
  const Duration length = clock_.now() - evaluation_->since;
  const std::uint64_t sent = total.bytes_sent - training.bytes_sent;
  if (length > Duration() || sent > excluded_.bytes_sent) {
    const auto charge = [this](std::string_view name, double cost) {
      if (final_stats_ && setup_.defer_records) return;  // the run's costs are complete
      std::vector<double>& total = evaluated(name);
      total = {total.empty() ? cost : total.front() + cost};
    };
    charge("evaluation_seconds", seconds(length));
    charge("evaluation_bytes", static_cast<double>(sent - excluded_.bytes_sent));
  }
  excluded_ = {.bytes_sent = sent,
               .bytes_received = total.bytes_received - training.bytes_received,
               .waited = total.waited - training.waited};
  started_ = started_ + length;
  evaluated_time_ += length;
  evaluation_.reset();
}

bool Reporter::due(std::uint64_t step) const {
  std::uint64_t interval = interval_;
  if (interval == 0)
    interval = std::max<std::uint64_t>(1, std::bit_floor(step) / kIntervalsPerDoubling);
  else if (run_.report.interval_steps == 0)
    interval =
        std::min(interval, std::max(kFirstInterval, std::bit_floor(step) / kFirstIntervalsPerDoubling));
  if (run_.synchronization.mode == Synchronization::async) return step / interval > interval_step_ / interval;
  return step % interval == 0;
}

double Reporter::epoch(std::uint64_t step) const {
  return setup_.length.steps_per_epoch > 0 ? static_cast<double>(step) / setup_.length.steps_per_epoch : 0;
}

IntervalRecord Reporter::counters(std::uint64_t step) const {
  const SessionStats stats = this->stats();
  return {
      .peer = session_->group().rank(),
      .step = step,
      .round = stats.rounds,
      .epoch = epoch(step),
      .seconds = elapsed(),
      .learning_rate = kUnknown,
      .samples_per_s = kUnknown,
      .bytes_sent = stats.bytes_sent + others_.bytes_sent,
      .bytes_received = stats.bytes_received + others_.bytes_received,
      .correction_norm = stats.rounds ? std::hypot(stats.correction_norm, others_.correction_norm) : kUnknown,
      .staleness = stats.staleness};
}

void Reporter::record(std::uint64_t step, double learning_rate) {
  IntervalRecord& row = row_.emplace().record;  // replaces an unsent record of the same step
  row = counters(std::max(step, steps_));
  row.learning_rate = learning_rate;
  const double elapsed = row.seconds - interval_seconds_;
  const auto samples =
      static_cast<double>((taken_ - std::exchange(interval_taken_, taken_)) * setup_.batch_size);
  if (elapsed > 0 && setup_.batch_size > 0) row.samples_per_s = samples / elapsed;
  interval_step_ = row.step;
  interval_seconds_ = row.seconds;
  if (!setup_.defer_records) send_row();
}

// Moves each logged value to the record of its step. A scalar of every step is averaged into `row` instead.
void Reporter::distribute_logged(IntervalRecord& row) {
  const std::uint64_t length = row.step - std::exchange(sent_step_, row.step);
  const auto place = [&](std::uint64_t step, const std::string& name, const std::vector<double>& values) {
    const auto own = logged_rows_.find(step);
    IntervalRecord& to = step < row.step && own != logged_rows_.end() ? own->second : row;
    for (const double value : values) to.add(name, value);
    to.logged_only = &to != &row;
  };
  for (auto& [name, by_step] : std::exchange(logged_, {})) {
    const auto first = setup_.defer_records ? by_step.upper_bound(row.step - length) : by_step.begin();
    const auto steps = static_cast<std::uint64_t>(std::distance(first, by_step.end()));
    if (!setup_.defer_records || (length > 1 && steps >= std::min(length, kMaxLoggedSteps))) {
      double sum = 0, count = 0, last = 0;
      for (auto at = first; at != by_step.end(); at = by_step.erase(at)) {
        sum = std::accumulate(at->second.begin(), at->second.end(), sum);
        count += static_cast<double>(at->second.size());
        last = at->second.back();
      }
      by_step[row.step] = {is_evaluation(name) ? last : sum / count};
    }
    for (const auto& [step, values] : by_step) place(step, name, values);
  }
  for (const auto& [name, by_step] : std::exchange(evaluated_, {}))
    for (const auto& [step, values] : by_step) place(step, name, values);
}

void Reporter::send_row() {
  if (!row_) return;
  row_->record.loss = losses_ ? interval_loss_ / static_cast<double>(losses_) : kUnknown;
  interval_loss_ = 0;
  losses_ = 0;
  distribute_logged(row_->record);
  for (auto& [step, row] : std::exchange(logged_rows_, {}))
    if (row.logged_only) queued_.push_back({std::move(row)});
  queued_.push_back(*std::exchange(row_, std::nullopt));
  send_ready();
}

// The records of an interval share one message, so that logging more does not change a simulation's events.
void Reporter::send_ready() {
  const auto ready = std::ranges::find_if(queued_, [](const messages::Record& queued) {
    return !queued.record.logged_only && queued.sketch.empty();
  });
  if (ready == queued_.begin()) return;
  Writer message;
  message.text("");  // no clock reading
  for (auto at = queued_.begin(); at != ready; ++at) message.text(messages::pack(*at));
  queued_.erase(queued_.begin(), ready);
  if (run_.membership.mode == MembershipMode::elastic) {
    rows_.push_back(message.string());
    if (rows_.size() > kRowsKept) rows_.pop_front();
  }
  if (known_aggregator_)
    (void)session_->group().send(*known_aggregator_, messages::kRecord, message.string()).has_value();
}

void Reporter::add_sketch(std::vector<double> sketch) {
  (queued_.empty() ? row_.value() : queued_.front()).sketch = std::move(sketch);
  send_ready();
}

void Reporter::stop_clock() {
  wall_s_ = elapsed();
  waited_ = stats().waited;
  status_reports_->send_next_now();
  if (verdict_) final_verdict_ = verdict_->text();
  log_verdict(final_verdict_);
}

SessionStats Reporter::training_stats() const {
  if (!session_) return {};  // before begin()
  SessionStats stats = session_->stats();
  const bool frozen = evaluation_ && evaluation_->has_traffic;
  stats.bytes_sent = frozen ? evaluation_->stats.bytes_sent : stats.bytes_sent - excluded_.bytes_sent;
  stats.bytes_received =
      frozen ? evaluation_->stats.bytes_received : stats.bytes_received - excluded_.bytes_received;
  stats.waited = evaluation_ ? evaluation_->stats.waited : stats.waited - excluded_.waited;
  return stats;
}

SessionStats Reporter::stats() const {
  SessionStats stats = training_stats();
  stats.rounds += before_.rounds;
  stats.bytes_sent += before_.bytes_sent;
  stats.bytes_received += before_.bytes_received;
  stats.waited += before_.waited;
  return stats;
}

Reporter::Before Reporter::totals() const {
  const SessionStats now = stats();
  return {elapsed(), now.rounds, now.bytes_sent, now.bytes_received, now.waited};
}

void Reporter::save(Writer& to) const {
  const Before until_now = totals();
  to.array(std::span(&until_now, 1));
  to.put(counted_from_);
  to.put(computed_.count());
  to.put(interval_step_);
  to.put(interval_taken_);
  to.put(interval_seconds_);
  to.put(interval_loss_);
  to.put(losses_);
}

Result<> Reporter::load(Reader& from) {
  from.array(std::span(&before_, 1));
  counted_from_ = from.get<std::uint64_t>();
  computed_ = Duration(from.get<Duration::rep>());
  interval_step_ = from.get<std::uint64_t>();
  interval_taken_ = std::min(from.get<std::uint64_t>(), taken_);
  interval_seconds_ = from.get<double>();
  interval_loss_ = from.get<double>();
  losses_ = from.get<std::uint64_t>();
  return from.ok() ? Result<>() : fail(Errc::corrupt, "the metrics counters in the checkpoint are truncated");
}

// All peers receive the same membership events, so only the aggregator logs them above debug level. Stalls
// are logged from the status reports instead, which identify the straggler.
void Reporter::event(const Event& event) {
  if (event.kind == Event::Kind::aggregator) return;  // the new aggregator logs this
  const std::optional<Incident::Kind> kind = incident_kind(event.kind);
  // No successor of the aggregator will log the cause in time.
  if (event.kind == Event::Kind::quorum_lost) log_unrecorded_changes();
  if (event.kind >= Event::Kind::hung) {
    log_.warn("{}", event.text);
    if (kind) add_incident({*kind, event.peer, event.text, steps_});
    return;
  }
  if (kind && !session_ && !detached_at_) return early_changes_.push_back(event);
  if (event.kind == Event::Kind::stalled || (!aggregator_ && event.kind != Event::Kind::joined)) {
    log_.debug("{}", event.text);
  } else if (event.kind == Event::Kind::returned || event.kind == Event::Kind::entered ||
             event.kind == Event::Kind::joined) {
    log_.info("{}", event.text);
  } else if (!event.text.empty()) {
    log_.warn("{}", event.text);
  }
  if (kind && aggregator_)
    add_incident({*kind, event.peer, event.text, steps_});
  else if (kind && (event.peer == known_aggregator_ || !unrecorded_changes_.empty()))
    unrecorded_changes_.push_back(observe({*kind, event.peer, event.text, steps_}));
  if (!aggregator_) return;
  if (event.kind == Event::Kind::died || event.kind == Event::Kind::left ||
      event.kind == Event::Kind::aborted) {
    aggregator_->left(event.peer);
    status_reports_->gone(event.peer);
  }
  if (event.kind == Event::Kind::entered) aggregator_->rejoined(event.peer);
  if (event.kind == Event::Kind::stalled) return;
  for (const auto& observer : observers_) observer->event(event);
}

double Reporter::run_seconds() const {
  return aggregator_ ? aggregator_->run_seconds(rank_, elapsed()) : elapsed();
}

Reporter::Observed Reporter::observe(Incident incident) const {
  incident.seconds = detached_at_ && !session_ ? detached_at_->seconds : run_seconds();
  return {std::move(incident), clock_.now()};
}

void Reporter::log_unrecorded_changes() {
  for (Observed& change : unrecorded_changes_)
    if (!std::exchange(change.logged, true)) log_.warn("{}", change.incident.text);
}

void Reporter::add_incident(Incident incident) {
  if (!aggregator_) return unsent_incidents_.push_back(observe(std::move(incident)));
  record_incident(std::move(incident), Duration());
}

// Both estimates of the time can only be too early: the observer's clock lacks the time before it joined, and
// the age includes any time without a quorum, in which the run's clock stood still.
void Reporter::record_incident(Incident incident, Duration age) {
  const double now = run_seconds();
  incident.seconds = std::min(now, std::max(incident.seconds, now - seconds(age)));
  aggregator_->add_incident(incident);
  for (const auto& observer : observers_) observer->incident(incident);
}

Result<> Reporter::exchange_incidents() {
  if (!session_->group().member(*known_aggregator_)) return {};
  for (const Observed& observed : std::exchange(unsent_incidents_, {})) {
    Writer message;
    message.put((clock_.now() - observed.at).count());
    message.text(to_json_line(observed.incident));
    GOSSAMER_TRY(session_->group().send(*known_aggregator_, messages::kIncident, message.string()));
  }
  if (!aggregator_) return {};
  for (const auto& [peer, bytes] : session_->group().receive(messages::kIncident)) {
    Reader reader(bytes);
    const Duration age(reader.get<Duration::rep>());
    GOSSAMER_TRY_ASSIGN(Incident incident, parse_incident(reader.text()));
    record_incident(std::move(incident), age);
  }
  return {};
}

void Reporter::checkpoint_completed(std::uint64_t step, const std::string& error) {
  if (error.empty() && aggregator_)
    add_incident(
        {Incident::Kind::checkpoint, rank_, fmt::format("saved a checkpoint at step {}", step), step});
  // With fixed membership, all peers share the outcome.
  if (!error.empty() && (aggregator_ || run_.membership.mode == MembershipMode::elastic))
    add_incident({Incident::Kind::checkpoint_failure, rank_,
                  fmt::format("the checkpoint at step {} failed: {}", step, error), step});
}

void Reporter::resumed(std::uint64_t step) {
  if (aggregator_)
    add_incident(
        {Incident::Kind::resume, rank_, fmt::format("resumed from the checkpoint at step {}", step), step});
}

Result<> Reporter::become_aggregator(bool takes_over, std::optional<std::uint64_t> resumed) {
  if (!setup_.out.empty() && !takes_over) {
    GOSSAMER_TRY_ASSIGN(DirectoryLock lock, DirectoryLock::take(setup_.out));
    directory_lock_.emplace(std::move(lock));
    if (setup_.prepare_out) GOSSAMER_TRY(setup_.prepare_out(*directory_lock_));
    // A summary marks the run as finished, which no longer holds once it resumes.
    std::error_code ignored;
    std::filesystem::remove(setup_.out + "/" + kSummaryFile, ignored);
  }
  const std::string transport(session_->group().backend());
  aggregator_ =
      std::make_unique<MetricsAggregator>(run_, topology_, parameters_, log_, setup_.out, transport);
  if (resumed)
    GOSSAMER_TRY(aggregator_->open(RecordWriter::Start::resume, *resumed));
  else
    GOSSAMER_TRY(aggregator_->open(takes_over ? RecordWriter::Start::resume : RecordWriter::Start::fresh));
  if (takes_over) {
    log_unrecorded_changes();
    for (const Observed& change : unrecorded_changes_)
      record_incident(change.incident, clock_.now() - change.at);
    log_.warn("peer {} is now the metrics aggregator{}", session_->group().rank(),
              setup_.out.empty() ? "" : " and writes to " + setup_.out);
  }
  for (const Observed& unsent : std::exchange(unsent_incidents_, {}))
    record_incident(unsent.incident, clock_.now() - unsent.at);
  for (PeerId peer = 0; peer < session_->group().size(); ++peer)
    if (!session_->group().member(peer)) aggregator_->left(peer);
  if (!setup_.out.empty())  // a rejoining peer may have been started without --out
    session_->group().greet_joiners(messages::kDirectory, std::filesystem::absolute(setup_.out).string());
  if (setup_.show_progress) status_ = std::make_unique<StatusLine>(make_status_line(STDOUT_FILENO));
  if (!setup_.observe) return {};
  RunInfo info{.name = run_.name,
               .algorithm = run_.algorithm,
               .codec = describe_codec(run_.compression),
               .transport = transport,
               .topology = &topology_,
               .parameters = parameters_,
               .steps = setup_.length.steps,
               .epochs = setup_.length.epochs,
               .aggregator = session_->group().rank(),
               .out = setup_.out,
               .stall = run_.timeouts.stall};
  for (PeerId peer = 0; peer < session_->group().size(); ++peer) {
    info.hosts.push_back(session_->group().host(peer));
    info.present.push_back(session_->group().member(peer));
  }
  observers_ = setup_.observe(info);
  for (const auto& observer : observers_)
    for (const Incident& incident : aggregator_->incidents()) observer->incident(incident);
  return {};
}

Result<> Reporter::exchange_status_reports() {
  GOSSAMER_TRY_ASSIGN(const auto received,
                      status_reports_->exchange(steps_, run_seconds(), *known_aggregator_));
  if (received.empty()) return {};
  for (const auto& observer : observers_)
    for (const auto& [peer, status_report] : received) observer->status_report(peer, status_report);
  if (const auto message = status_reports_->stalls(*known_aggregator_)) {
    message->over ? log_.info("{}", message->text) : log_.warn("{}", message->text);
    add_incident(
        {message->over ? Incident::Kind::stall_end : Incident::Kind::stall, rank_, message->text, steps_});
  }
  if (!aggregator_) return {};
  show_progress();
  const Duration deadlock_time = status_reports_->deadlock_time(run_.membership.min_peers);
  if (deadlock_time < run_.timeouts.hang) return {};
  return fail(Errc::timed_out,
              fmt::format("all peers have been waiting for each other for {}; check the data network and the "
                          "checkpoint storage, or increase timeouts.hang",
                          format_duration(seconds(deadlock_time))));
}

// Long runs have few records, so the status line advances the step and time between them.
void Reporter::show_progress() {
  if (!status_ || !first_loss_ || written_) return;
  Status now = shown_;
  now.step = std::max(now.step, steps_);
  now.epoch = epoch(now.step);
  now.elapsed_s = run_seconds();
  status_->update(now, clock_.now());
}

// Called between steps and while the session waits.
Result<> Reporter::waiting() {
  if (session_ == nullptr) return {};  // before begin()
  if (setup_.on_wait) GOSSAMER_TRY(setup_.on_wait());
  if (const std::optional<PeerId> aggregator = session_->group().aggregator();
      aggregator && aggregator != known_aggregator_) {
    known_aggregator_ = aggregator;
    if (aggregator == session_->group().rank()) {
      if (written_) {  // some peers may have missed the message
        GOSSAMER_TRY(announce_written());
        return {};
      }
      GOSSAMER_TRY(become_aggregator(true));
    }
    unrecorded_changes_.clear();
    send_clock_reading();
    for (const std::string& row : rows_)
      GOSSAMER_TRY(session_->group().send(*aggregator, messages::kRecord, row));
    if (!packed_summary_.empty())
      GOSSAMER_TRY(session_->group().send(*aggregator, messages::kSummary, packed_summary_));
  }
  if (known_aggregator_) GOSSAMER_TRY(exchange_status_reports());
  if (known_aggregator_) GOSSAMER_TRY(exchange_incidents());
  if (!aggregator_) return {};
  if (!directory_lock_ && !setup_.out.empty() && clock_.now() >= next_lock_attempt_) {
    // A paused previous aggregator holds the lock until it learns that it was replaced.
    next_lock_attempt_ = clock_.now() + std::chrono::seconds(1);
    if (auto lock = DirectoryLock::take(setup_.out, {})) directory_lock_.emplace(std::move(*lock));
  }
  GOSSAMER_TRY(receive_records());
  for (const auto& [peer, bytes] : session_->group().receive(messages::kSummary))
    GOSSAMER_TRY(aggregator_->add_summary(peer, bytes));
  show();
  return {};
}

void Reporter::write_last_records() {
  if (!aggregator_) return;
  if (const Result<> received = receive_records(); !received) log_.error("{}", received.error().message);
  aggregator_->flush();
}

Result<> Reporter::receive_records() {
  for (const auto& [peer, bytes] : session_->group().receive(messages::kRecord)) {
    Reader message(bytes);
    if (const std::string reading = message.text(); !reading.empty())
      GOSSAMER_TRY(aggregator_->add_clock_reading(peer, reading, run_seconds()));
    while (message.left() > 0) GOSSAMER_TRY(aggregator_->add_record(peer, message.text()));
  }
  return {};
}

void Reporter::show() {
  std::vector<Status> intervals = aggregator_->intervals();
  for (Status& status : intervals) {
    status.steps = setup_.length.steps;
    status.epochs = std::round(10 * setup_.length.epochs) / 10;
    if (std::isnan(status.accuracy)) status.accuracy = shown_.accuracy;
    if (!first_loss_) first_loss_ = status.loss;
    shown_ = status;
    for (const auto& observer : observers_) observer->interval(status);
    if (auto warning =
            drift_.observe({status.step, status.consensus_distance, status.model_norm, status.learning_rate},
                           session_->schedule())) {
      log_.warn("{}", *warning);
      add_incident({Incident::Kind::drift, rank_, std::move(*warning), status.step});
    }
  }
  if (status_ && !intervals.empty()) status_->update(shown_, clock_.now());
}

PeerSummary Reporter::summary() const {
  if (session_ == nullptr) return {};  // the peer has failed before begin()
  const SessionStats stats = final_stats_ ? *final_stats_ : this->stats();
  return {.peer = session_->group().rank(),
          .host = session_->group().host(session_->group().rank()),
          .steps = taken_,
          .rounds = stats.rounds,
          .samples = setup_.samples,
          .bytes_sent = stats.bytes_sent + others_.bytes_sent,
          .bytes_received = stats.bytes_received + others_.bytes_received,
          .wall_s = final_stats_ ? wall_s_ : elapsed(),
          .compute_s = seconds(computed_),
          .wait_s = seconds(final_stats_ ? waited_ : stats.waited)};
}

void Reporter::failed(const Error& reason) {
  if (status_) status_->clear();
  for (const auto& observer : observers_) observer->failed(reason.message);
  const Incident stop{Incident::Kind::stop, rank_, fmt::format("peer {} stopped: {}", rank_, reason.message),
                      steps_, run_seconds()};
  if (aggregator_) {
    // Leaving after a stop request and then aborting is one incident.
    const std::vector<Incident>& earlier = aggregator_->incidents();
    const auto last = std::find_if(earlier.rbegin(), earlier.rend(), [](const Incident& incident) {
      return incident.kind != Incident::Kind::checkpoint;  // an elastic peer commits it after leaving
    });
    if (last == earlier.rend() || last->text != stop.text || last->step != stop.step)
      aggregator_->add_incident(stop);
    return;
  }
  // With fixed membership, a lost aggregator has no successor to record why the run ended.
  if (rank_ == 1 && (reason.code == Errc::peer_gone || reason.code == Errc::timed_out) && !setup_.out.empty())
    (void)append_incident(setup_.out, stop).has_value();
}

bool Reporter::run_finished() const {
  const std::int64_t time = summary_time(setup_.out);
  return old_summary_ && time != 0 && time != *old_summary_;
}

Result<> Reporter::write_results(const FinalResults& results) {
  send_row();
  PeerSummary summary = this->summary();
  summary.loss = results.local.loss;
  summary.accuracy = results.local.accuracy;
  summary.distance = results.distance;
  summary.scalars = final_scalars_;
  packed_summary_ = messages::pack(summary);
  if (known_aggregator_)
    GOSSAMER_TRY(session_->group().send(*known_aggregator_, messages::kSummary, packed_summary_));
  GOSSAMER_TRY(session_->group().wait([this] {
    written_ = written_ || !session_->group().receive(messages::kWritten).empty();
    return written_ || (aggregator_ && aggregator_->complete());
  }));
  return written_ ? Result<>() : write_run_results(results);
}

Result<> Reporter::write_run_results(const FinalResults& results) {
  const std::optional<PeerId> hub = session_->group().server();
  if (status_) status_->finish(shown_);
  std::optional<Evaluation> result;
  if (!hub && results.evaluate_averaged) result = results.evaluate_averaged();
  if (const std::string warning = divergence_warning(first_loss_.value_or(kUnknown), shown_.loss);
      !warning.empty())
    log_.warn("{}", warning);
  if (const auto summary =
          aggregator_->finish(result, hub, setup_.batch_size, counted_from_, final_verdict_)) {
    for (const auto& observer : observers_) observer->ended(*summary);
    if (setup_.show_progress) fmt::print("{}", comparison_text({{run_.name, *summary}}));
    std::error_code ignored;
    const std::string relative = std::filesystem::proximate(setup_.out, ignored);
    if (run_.external_loop && !setup_.out.empty())
      log_.info("wrote {}/report.html",
                !relative.empty() && relative.size() < setup_.out.size() ? relative : setup_.out);
  } else {
    log_.warn("the final model is saved, but the report is not: {}", summary.error().message);
  }
  written_ = true;
  return announce_written();
}

Result<> Reporter::announce_written() {
  for (PeerId peer = 0; peer < session_->group().size(); ++peer)
    if (peer != session_->group().rank()) GOSSAMER_TRY(session_->group().send(peer, messages::kWritten, ""));
  return {};
}

}  // namespace gossamer
