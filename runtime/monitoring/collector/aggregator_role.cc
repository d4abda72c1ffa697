#include "runtime/monitoring/collector/aggregator_role.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <utility>

#include "base/text.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/group/group.h"
#include "runtime/monitoring/collector/aggregator.h"
#include "runtime/monitoring/metrics/wording.h"
#include "runtime/monitoring/report/table.h"

namespace gossamer {
namespace {

constexpr Duration kAccountsInterval = std::chrono::seconds(5);

}  // namespace

AggregatorRole::AggregatorRole(const RunConfig& run, const Topology& topology, std::size_t parameters,
                               const ReporterSetup& setup, const TrainingCounters& counters,
                               Accountant& accountant, const Clock& clock, Log& log)
    : run_(run),
      topology_(topology),
      parameters_(parameters),
      setup_(setup),
      counters_(counters),
      accountant_(accountant),
      clock_(clock),
      log_(log) {}

AggregatorRole::~AggregatorRole() = default;

void AggregatorRole::create_aggregator(Group& group) {
  group_ = &group;
  rank_ = group.rank();
  shown_graph_.reset();
  aggregator_ = std::make_unique<MetricsAggregator>(run_, topology_, parameters_, log_, setup_.out,
                                                    std::string(group.backend()));
}

Result<> AggregatorRole::open(Group& group, std::optional<std::uint64_t> resumed) {
  if (!setup_.out.empty()) {
    GOSSAMER_TRY_ASSIGN(DirectoryLock lock, DirectoryLock::take(setup_.out));
    directory_lock_.emplace(std::move(lock));
    if (setup_.prepare_out) GOSSAMER_TRY(setup_.prepare_out(*directory_lock_));
    // A summary marks the run as finished, which no longer holds once it resumes.
    std::error_code ignored;
    std::filesystem::remove(setup_.out + "/" + kSummaryFile, ignored);
  }
  create_aggregator(group);
  // A script resumes only later. The built-in trainer continues its metrics unless its settings have changed.
  if (resumed || run_.external_loop) earlier_attempts_ = read_saved_accounts();
  if (resumed) return aggregator_->open(RecordWriter::Start::resume, *resumed);
  return aggregator_->open(RecordWriter::Start::fresh);
}

Result<> AggregatorRole::take_over(Group& group) {
  create_aggregator(group);
  if (const std::optional<SavedAccounts> saved = read_saved_accounts()) accountant_.take_over(*saved);
  return aggregator_->open(RecordWriter::Start::resume);
}

std::optional<SavedAccounts> AggregatorRole::read_saved_accounts() const {
  if (setup_.out.empty()) return std::nullopt;
  Result<std::optional<SavedAccounts>> saved = read_accounts(setup_.out);
  if (saved) return std::move(*saved);
  log_.warn("{}; the report may leave out the job's earlier processes", saved.error().message);
  return std::nullopt;
}

void AggregatorRole::continue_job(std::uint64_t step) {
  std::optional<SavedAccounts> earlier = std::exchange(earlier_attempts_, std::nullopt);
  if (!earlier) return;
  accountant_.continue_job(std::move(*earlier), step);
  // The built-in trainer has left its records in place.
  if (!run_.external_loop || step == 0 || aggregator_->has_new_records()) return;
  const std::optional<std::string> attempt = last_attempt_with_records(setup_.out);
  if (!attempt) return;
  if (const Result<> continued = aggregator_->continue_records(*attempt, step); !continued)
    log_.warn("cannot continue the metrics of {}: {}", *attempt, continued.error().message);
}

// Simulated peers share one directory, but as one process they cannot see each other's locks.
void AggregatorRole::back_up_accounts() {
  if (run_.simulated || setup_.out.empty() || clock_.now() < next_accounts_) return;
  next_accounts_ = clock_.now() + kAccountsInterval;
  if (!is_in_use(setup_.out)) save_accounts();
}

void AggregatorRole::save_accounts() {
  next_accounts_ = clock_.now() + kAccountsInterval;
  if (setup_.out.empty()) return;
  const Result<> saved = accountant_.save(setup_.out);
  if (!saved && !std::exchange(has_warned_of_accounts_, true)) log_.warn("{}", saved.error().message);
}

void AggregatorRole::start() {
  for (PeerId peer = 0; peer < group_->size(); ++peer)
    if (!group_->member(peer)) aggregator_->left(peer);
  if (!setup_.out.empty()) {  // a rejoining peer may have been started without --out
    const std::string path = std::filesystem::absolute(setup_.out).string();
    group_->greet_joiners(messages::kDirectory, messages::pack_directory(path));
  }
  if (!setup_.observe) return;
  observers_ = setup_.observe(describe_run());
  for (const auto& observer : observers_)
    for (const Incident& incident : aggregator_->incidents()) observer->incident(incident);
}

RunInfo AggregatorRole::describe_run() const {
  RunInfo info{.name = run_.name,
               .algorithm = run_.algorithm,
               .codec = describe_codec(run_.compression),
               .transport = std::string(group_->backend()),
               .topology = &topology_,
               .parameters = parameters_,
               .steps = setup_.length.steps,
               .epochs = setup_.length.epochs,
               .aggregator = rank_,
               .out = setup_.out,
               .stall = run_.timeouts.stall,
               .names = log_.peer_names()};
  for (PeerId peer = 0; peer < group_->size(); ++peer) {
    info.hosts.push_back(group_->host(peer));
    info.present.push_back(group_->member(peer));
  }
  return info;
}

void AggregatorRole::resign() {
  observers_.clear();
  earlier_attempts_.reset();
  aggregator_.reset();
  directory_lock_.reset();
  group_ = nullptr;
}

double AggregatorRole::run_seconds() const {
  if (!active()) return counters_.elapsed();
  return aggregator_->run_seconds(rank_, counters_.elapsed());
}

Result<> AggregatorRole::poll(Stability& stability) {
  retry_directory_lock();
  GOSSAMER_TRY(receive_records());
  for (const auto& [peer, bytes] : group_->receive(messages::kSummary)) {
    GOSSAMER_TRY_ASSIGN(PeerSummary summary, messages::unpack_summary(bytes));
    accountant_.close(summary.accounts);
    GOSSAMER_TRY(aggregator_->add_summary(peer, std::move(summary)));
  }
  if (clock_.now() >= next_accounts_) save_accounts();
  show_intervals();
  if (const auto warning = stability.take_drift_warning(latest_.consensus_distance, parameters_)) {
    log_.warn("{}", *warning);
    record_incident({Incident::Kind::drift, rank_, *warning, latest_.step});
  }
  return {};
}

void AggregatorRole::show_graph(const std::shared_ptr<const Topology>& graph) {
  // A graph may have been replaced in place, so only the owners tell whether it is the same.
  if (!graph || (!graph.owner_before(shown_graph_) && !shown_graph_.owner_before(graph))) return;
  shown_graph_ = graph;
  if (const Result<> drawn = aggregator_->draw(*graph); !drawn) log_.warn("{}", drawn.error().message);
  for (const auto& observer : observers_) observer->graph(*graph);
}

// A successor cannot wait for the lock: a paused predecessor holds it until it learns that it was replaced.
void AggregatorRole::retry_directory_lock() {
  if (directory_lock_ || setup_.out.empty() || clock_.now() < next_lock_attempt_) return;
  next_lock_attempt_ = clock_.now() + std::chrono::seconds(1);
  if (auto lock = DirectoryLock::take(setup_.out, {})) directory_lock_.emplace(std::move(*lock));
}

Result<> AggregatorRole::receive_records() {
  for (const auto& [peer, bytes] : group_->receive(messages::kRecord)) {
    GOSSAMER_TRY_ASSIGN(messages::RecordBatch batch, messages::unpack_record_batch(bytes));
    if (batch.clock_reading) aggregator_->add_clock_reading(peer, *batch.clock_reading, run_seconds());
    for (messages::Record& record : batch.records)
      GOSSAMER_TRY(aggregator_->add_record(peer, std::move(record)));
    aggregator_->catch_up(rank_, counters_.elapsed());
  }
  return {};
}

void AggregatorRole::show_intervals() {
  std::vector<Status> intervals = aggregator_->intervals();
  for (Status& status : intervals) {
    status.steps = setup_.length.steps;
    status.epochs = std::round(10 * setup_.length.epochs) / 10;
    if (std::isnan(status.accuracy)) status.accuracy = latest_.accuracy;
    loss_trend_.add(status.loss);
    latest_ = status;
    for (const auto& observer : observers_) observer->interval(status);
  }
  if (observers_.empty()) return;
  if (const std::vector<IntervalRecord> records = aggregator_->take_new_records(); !records.empty())
    for (const auto& observer : observers_) observer->records(records);
}

Result<> AggregatorRole::receive_incidents() {
  for (const auto& [peer, bytes] : group_->receive(messages::kIncident)) {
    GOSSAMER_TRY_ASSIGN(const messages::IncidentReport report, messages::unpack_incident_report(bytes));
    record_incident(report.incident, report.age);
  }
  return {};
}

// There are two estimates of the incident's time, and the later is the better, because both can only be too
// early. The observer's clock lacks the time before it joined. The age includes any time without a quorum, in
// which the run's clock stood still.
void AggregatorRole::record_incident(Incident incident, Duration age) {
  const double now = run_seconds();
  const double estimate = std::max(incident.seconds, now - seconds(age));
  incident.seconds = std::min(now, estimate);
  incident.text = log_.peer_names().apply(incident.text);
  aggregator_->add_incident(incident);
  for (const auto& observer : observers_) observer->incident(incident);
}

void AggregatorRole::membership_changed(const Event& event) {
  if (is_departure(event)) aggregator_->left(event.peer);
  if (event.kind == Event::Kind::entered) aggregator_->rejoined(event.peer);
  for (const auto& observer : observers_) observer->event(event);
}

void AggregatorRole::show_status_report(PeerId peer, const StatusReport& report) {
  for (const auto& observer : observers_) observer->status_report(peer, report);
}

bool AggregatorRole::has_all_summaries() const { return aggregator_->complete(); }

void AggregatorRole::write_results(const FinalResults& results, std::optional<PeerId> server,
                                   const std::string& speedup_estimate, const std::string& plan,
                                   const std::string& advice) {
  std::optional<Evaluation> averaged;
  // The server of a task may have a test set of its own, on which it has evaluated the same model.
  if ((!server || !run_.external_loop) && results.evaluate_averaged) averaged = results.evaluate_averaged();
  const std::string warning = loss_trend_.divergence_warning(run_.external_loop);
  if (!warning.empty()) log_.warn("{}", warning);

  save_accounts();
  const Result<RunSummary> summary =
      aggregator_->finish(averaged, server, setup_.batch_size, counters_.counted_from(), speedup_estimate,
                          plan, accountant_.all(), advice);
  if (!summary) {
    log_.warn("the final model is saved, but the report is not: {}", summary.error().message);
    return;
  }
  for (const auto& observer : observers_) observer->ended(*summary);
  if (setup_.output == ProgressOutput::exclusive) fmt::print("{}", comparison_text({{run_.name, *summary}}));
  for (const std::string& line : describe_job(summary->job)) log_.info("{}", line);
  if (run_.external_loop && !setup_.out.empty()) log_report_path();
}

void AggregatorRole::log_report_path() const {
  std::error_code ignored;
  const std::string relative = std::filesystem::proximate(setup_.out, ignored);
  const bool is_shorter = !relative.empty() && relative.size() < setup_.out.size();
  log_.info("wrote {}/report.html", is_shorter ? relative : setup_.out);
}

void AggregatorRole::write_last_records() {
  if (const Result<> received = receive_records(); !received) log_.error("{}", received.error().message);
  aggregator_->flush();
  save_accounts();
}

void AggregatorRole::failed(const Error& reason, const Incident& stop) {
  for (const auto& observer : observers_) observer->failed(log_.peer_names().apply(reason.message));
  save_accounts();

  // Leaving after a stop request and then aborting is one incident. An elastic peer commits its checkpoint
  // between the two.
  const std::vector<Incident>& earlier = aggregator_->incidents();
  const auto last = std::find_if(earlier.rbegin(), earlier.rend(), [](const Incident& incident) {
    return incident.kind != Incident::Kind::checkpoint;
  });
  const bool is_repeated = last != earlier.rend() && last->text == stop.text && last->step == stop.step;
  if (!is_repeated) aggregator_->add_incident(stop);
}

}  // namespace gossamer
