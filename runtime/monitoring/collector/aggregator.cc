#include "runtime/monitoring/collector/aggregator.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <iterator>
#include <span>

#include "base/file.h"
#include "gossip/algorithms.h"
#include "runtime/config/presets.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/sketch_distance.h"
#include "runtime/monitoring/metrics/summary.h"
#include "runtime/monitoring/report/html.h"
#include "runtime/monitoring/report/series.h"
#include "topologies/analysis/draw.h"

namespace gossamer {
namespace {

double distance_of_records(const std::map<PeerId, messages::Record>& records) {
  std::vector<std::span<const double>> sketches;
  for (const auto& [peer, record] : records)
    if (!record.record.excluded) sketches.emplace_back(record.sketch);
  return distance_of_sketches(sketches);
}

// Returns the last of the distances that a simulation has observed for the records, if it has.
std::optional<double> last_observed_distance(const std::map<PeerId, messages::Record>& records) {
  messages::Observation last;
  for (const auto& [peer, record] : records)
    if (record.observation.number > last.number) last = record.observation;
  if (last.number == 0) return std::nullopt;
  return last.distance;
}

// Removes a scalar from the peers' summaries. Returns its mean over those that have it and count.
std::optional<double> take_mean(std::vector<PeerSummary>& peers, const std::string& name) {
  std::optional<double> mean;
  double count = 0;
  for (PeerSummary& peer : peers) {
    const auto entry = peer.scalars.extract(name);
    if (entry.empty() || peer.excluded) continue;
    const double value = entry.mapped();
    ++count;
    if (!mean || *mean == value)
      mean = value;  // avoids rounding errors if all peers agree
    else
      mean = (*mean * (count - 1) + value) / count;
  }
  return mean;
}

// When gradients are averaged, all peers must hold the same model. The sketches in their records serve as
// fingerprints. The tolerance allows for optimizers that round differently on different hardware.
Result<> check_replicas(const RunConfig& run, const std::map<PeerId, messages::Record>& records) {
  constexpr double kTolerance = 1e-4;
  if (find_algorithm(run.algorithm)->exchanges != Exchanges::gradient ||
      run.membership.mode != MembershipMode::fixed)
    return {};
  const auto& [first_peer, first] = *records.begin();
  for (const auto& [peer, other] : records) {
    double norm = 0;
    double distance = 0;
    for (std::size_t i = 0; i < std::min(first.sketch.size(), other.sketch.size()); ++i) {
      norm = std::hypot(norm, first.sketch[i]);
      distance = std::hypot(distance, first.sketch[i] - other.sketch[i]);
    }
    if (distance > kTolerance * norm)
      return fail(
          Errc::diverged,
          fmt::format(
              "the replicas of peers {} and {} have diverged by step {} (relative distance {:.2g}), but {} "
              "requires identical models; check that all peers use the same optimizer settings and skip the "
              "same steps, and that none modifies its weights or reduced gradients on its own",
              first_peer, peer, first.record.step, distance / norm, run.algorithm));
  }
  return {};
}

// Prefers the averaged model, which is the result of the run.
double accuracy_to_show(const IntervalRecord& row) {
  const double averaged = metric_of(row, kAveragedAccuracyMetric);
  return std::isnan(averaged) ? row.accuracy : averaged;
}

// Averages the rows of one step.
Status mean_of(const std::vector<const IntervalRecord*>& rows) {
  Status all{.step = rows.front()->step, .loss = 0, .accuracy = 0};
  all.consensus_distance = rows.front()->consensus_distance;
  const double share = 1.0 / static_cast<double>(rows.size());
  double counted = 0;
  double loss_weights = 0;
  for (const IntervalRecord* row : rows) {
    if (row->excluded) continue;
    ++counted;
    loss_weights += loss_weight_of(*row);
  }
  if (counted == 0) all.loss = all.accuracy = kUnknown;
  for (const IntervalRecord* row : rows) {
    all.epoch += row->epoch * share;
    all.elapsed_s = std::max(all.elapsed_s, row->seconds);
    all.bytes_per_peer += static_cast<double>(row->bytes_sent) * share;
    if (row->excluded) continue;
    all.loss += row->loss * (loss_weight_of(*row) / loss_weights);
    all.min_loss = std::fmin(all.min_loss, row->loss);
    all.max_loss = std::fmax(all.max_loss, row->loss);
    all.accuracy += accuracy_to_show(*row) * (1 / counted);
  }
  return all;
}

// Whether all peers draw their samples from the same distribution.
bool has_interchangeable_data(const RunConfig& run, const std::vector<PeerSummary>& peers) {
  if (run.external_loop) return std::ranges::all_of(peers, &PeerSummary::shares_dataset);
  if (needs_data(run.trainer.task)) return run.trainer.partition.scheme == "iid";
  return run.trainer.task.heterogeneity == 0;
}

int qsgd_bits(const CompressionOptions& options) {
  if (options.levels == 1) return 2;
  if (options.levels <= 7) return 4;
  return 8;
}

// Returns a warning if some peers took so many more steps that their data dominates the model, or else "".
std::string uneven_steps_warning(const RunConfig& run, const std::vector<PeerSummary>& peers) {
  const bool asynchronous = run.synchronization.mode == Synchronization::async;
  // Asynchronous peers are meant to go at their own pace, so only a weight of less than half is remarkable.
  const std::uint64_t tolerated_percent = asynchronous ? 50 : 10;
  if (peers.empty() || (asynchronous && has_interchangeable_data(run, peers)) ||
      find_algorithm(run.algorithm)->exchanges != Exchanges::model)
    return {};
  const auto [first, last] = std::ranges::minmax(peers, {}, &PeerSummary::steps);
  if (last.steps - first.steps <= std::max<std::uint64_t>(1, last.steps * tolerated_percent / 100)) return {};
  if (asynchronous) {
    double percent = 0;
    for (const PeerSummary& peer : peers) percent += static_cast<double>(peer.steps) / 100;
    return fmt::format(
        "peer {} took {:.3g} % of all steps and peer {} only {:.3g} %, so their data has those weights "
        "in the model\n"
        "{}let every peer draw from the whole dataset, or use a synchronous algorithm",
        last.peer, static_cast<double>(last.steps) / percent, first.peer,
        static_cast<double>(first.steps) / percent,
        run.external_loop ? "unless each peer has a random sample of the data, " : "");
  }
  return fmt::format(
      "peer {} took {} steps, but peer {} only {}\n"
      "a peer that trains on alone pulls all models toward its own data\n"
      "give all peers the same number of steps, for example with equal-dirichlet shards",
      last.peer, last.steps, first.peer, first.steps);
}

// The counters of a peer cover only its last process, so a rank that has had several needs their accounts.
void add_times_of_earlier_processes(const Accounts& accounts, RunSummary& summary) {
  if (accounts.processes.size() == summary.job.machines.size()) return;
  for (PeerSummary& peer : summary.peers) {
    if (std::ranges::count(accounts.processes, peer.peer, &Account::peer) < 2) continue;
    const Account& machine = *std::ranges::find(summary.job.machines, peer.peer, &Account::peer);
    peer.compute_s = machine.seconds_of(TimeUse::computing);
    peer.wait_s = machine.seconds_of(TimeUse::waiting);
    peer.wall_s = peer.compute_s + peer.wait_s;
  }
}

}  // namespace

std::string describe_algorithm(const RunConfig& run) {
  return run.algorithm == kCustomAlgorithm ? run.name : run.algorithm;
}

std::string describe_graph(const Topology& first, const std::vector<IntervalRecord>& records) {
  const auto has_change = [](const IntervalRecord& row) {
    return row.scalars.contains(kTopologyChangedMetric);
  };
  if (std::ranges::any_of(records, has_change)) return fmt::format("{} (changed)", first.name());
  return std::string(first.name());
}

std::string describe_codec(const CompressionOptions& options) {
  const auto compressor = make_compressor(options);
  if (!compressor) return {};
  const std::string name((*compressor)->name());
  switch (options.codec) {
    case CodecId::top_k:
    case CodecId::random_k: return fmt::format("{}, {:g} %", name, 100 * options.ratio);
    case CodecId::qsgd: return fmt::format("{}, {} bits", name, qsgd_bits(options));
    case CodecId::threshold: return fmt::format("{}, {:g}", name, options.threshold);
    case CodecId::low_rank: return fmt::format("{}, rank {}", name, options.rank);
    default: return name;
  }
}

MetricsAggregator::MetricsAggregator(const RunConfig& run, const Topology& topology, std::size_t parameters,
                                     Log& log, std::string out, std::string transport)
    : run_(run),
      topology_(topology),
      parameters_(parameters),
      log_(log),
      out_(std::move(out)),
      transport_(std::move(transport)),
      peers_(topology.peer_count()) {}

Result<> MetricsAggregator::open(RecordWriter::Start start, std::uint64_t last) {
  if (out_.empty()) return {};
  GOSSAMER_TRY(open_files(start, last));
  return draw(topology_);
}

Result<> MetricsAggregator::open_files(RecordWriter::Start start, std::uint64_t last) {
  for (PeerId peer = 0; peer < peers_; ++peer) {
    const std::string path = out_ + "/" + record_file_name(peer);
    GOSSAMER_TRY_ASSIGN(auto writer, RecordWriter::open(path, start, last));
    writers_.push_back(std::move(writer));
    if (start == RecordWriter::Start::fresh) continue;
    GOSSAMER_TRY_ASSIGN(auto rows, read_records(path));
    for (IntervalRecord& row : rows) {
      const Counts totals{row.seconds, row.bytes_sent, row.bytes_received};
      existing_totals_[{peer, row.step}] = totals;
      latest_totals_[peer] = totals;
      reported_[peer] = row.step;
      first_existing_step_ = std::min(first_existing_step_.value_or(row.step), row.step);
      completed_until_ = std::max(completed_until_.value_or(0), row.step);
      drop_staleness(row);
      records_.push_back(std::move(row));
    }
  }
  std::map<std::uint64_t, std::vector<const IntervalRecord*>> found;
  for (const IntervalRecord& row : records_)
    if (!row.logged_only) found[row.step].push_back(&row);
  for (const auto& [step, rows] : found) completed_.push_back(mean_of(rows));
  GOSSAMER_TRY_ASSIGN(incidents_, read_incidents(out_));
  return {};
}

Result<> MetricsAggregator::continue_records(const std::string& attempt, std::uint64_t step) {
  std::vector<std::string> names = {kIncidentFile};
  for (PeerId peer = 0; peer < peers_; ++peer) names.push_back(record_file_name(peer));
  for (const std::string& name : names) {
    const Result<std::string> text = read_file(attempt + "/" + name);
    if (!text && text.error().code != Errc::not_found) return Failure(text.error());
    GOSSAMER_TRY(write_file_atomically(out_ + "/" + name, std::string_view(text.value_or(""))));
  }
  const std::vector<Incident> new_incidents = incidents_;
  writers_.clear();
  GOSSAMER_TRY(open_files(RecordWriter::Start::resume, step));
  // A script may log values for the step at which it has resumed.
  if (completed_until_ == step) completed_until_ = step - 1;

  double seconds = 0;
  for (const auto& [peer, totals] : latest_totals_) seconds = std::max(seconds, totals.seconds);
  for (PeerId peer = 0; peer < peers_; ++peer) {
    before_[peer] = latest_totals_[peer];
    before_[peer].seconds = seconds;
  }
  for (Incident incident : new_incidents) {
    incident.seconds += seconds;
    add_incident(incident);
  }
  return {};
}

// The totals also cover the steps before `counted_from` if they continue the records of those steps.
std::uint64_t MetricsAggregator::first_covered_step(std::uint64_t counted_from) const {
  if (!first_existing_step_ || *first_existing_step_ > counted_from) return counted_from;
  return std::min(counted_from, first_step_of(records_, incidents_));
}

Result<> MetricsAggregator::draw(const Topology& graph) {
  if (out_.empty() || run_.temporary) return {};
  DrawOptions drawing;
  for (const PeerSpec& peer : run_.topology.members) drawing.labels.push_back(peer.name);
  topology_svg_ = draw_svg(graph, drawing);
  return write_file_atomically(out_ + "/topology.svg", topology_svg_);
}

void MetricsAggregator::add_clock_reading(PeerId from, const messages::ClockReading& reading, double at) {
  using Origin = messages::ClockReading::Origin;
  if (reading.origin == Origin::this_join) {
    before_.erase(from);
    std::erase_if(existing_totals_, [from](const auto& entry) { return entry.first.first == from; });
  }
  // The last row is that of the process's predecessor, unless learn_offsets() finds otherwise.
  if (reading.origin != Origin::run) before_.try_emplace(from, latest_totals_[from]);
  before_[from].seconds = std::max(0.0, at - reading.now);  // no process has trained for longer than the run
  joined_at_[from] = reading.joined_at;
}

// Peers resend their recent records to a new aggregator. If such a record is already on disk, the
// difference between the two versions is the offset that the previous aggregator used.
void MetricsAggregator::learn_offsets(const IntervalRecord& row) {
  const auto found = existing_totals_.find({row.peer, row.step});
  if (found == existing_totals_.end()) return;
  Counts& before = before_[row.peer];
  before.bytes_sent = found->second.bytes_sent - row.bytes_sent;
  before.bytes_received = found->second.bytes_received - row.bytes_received;
  const auto joined = joined_at_.find(row.peer);
  if (joined == joined_at_.end() || row.seconds > joined->second)
    before.seconds = found->second.seconds - row.seconds;
}

// Offsets can be too small: a new aggregator may know the time only from the last record, and a checkpoint
// has only the counters of the process that saved it. They then grow, so that no total decreases.
void MetricsAggregator::convert_to_totals(IntervalRecord& row) {
  const auto convert = []<class T>(T& value, T& offset, T& latest) {
    if (value + offset < latest) offset = latest - value;
    latest = std::max(latest, value + offset);
    value = latest;
  };
  Counts& before = before_[row.peer];
  Counts& latest = latest_totals_[row.peer];
  convert(row.seconds, before.seconds, latest.seconds);
  convert(row.bytes_sent, before.bytes_sent, latest.bytes_sent);
  convert(row.bytes_received, before.bytes_received, latest.bytes_received);
}

Result<> MetricsAggregator::add_record(PeerId from, messages::Record record) {
  IntervalRecord& row = record.record;
  row.peer = from;
  has_new_records_ = true;
  learn_offsets(row);
  if (absent_.contains(from)) return {};  // sent by a previous incarnation
  const std::uint64_t step = row.step;
  if (run_.synchronization.mode == Synchronization::async) {
    if (const auto last = reported_.find(from); last != reported_.end() && step <= last->second) return {};
    reported_[from] = step;
    convert_to_totals(row);
    const double time = row.seconds;
    unordered_.emplace(time, std::move(record));
    take_ready_async_records();
    return {};
  }
  if (completed_until_ && step <= *completed_until_) return {};  // the step is already written
  convert_to_totals(row);
  steps_[step].insert_or_assign(from, std::move(record));
  reported_[from] = step;
  complete_ready_steps();
  return replica_status_;
}

Result<> MetricsAggregator::add_summary(PeerId from, PeerSummary summary) {
  summary.peer = from;
  summary.name = log_.peer_names().name(from);
  summary.bytes_sent += before_[from].bytes_sent;
  summary.bytes_received += before_[from].bytes_received;
  summaries_[from] = std::move(summary);
  complete_ready_steps();
  return replica_status_;
}

void MetricsAggregator::add_incident(const Incident& incident) {
  incidents_.push_back(incident);
  if (out_.empty()) return;
  if (const auto written = append_incident(out_, incident); !written && !std::exchange(write_failed_, true))
    log_.error("{}", written.error().message);
}

double MetricsAggregator::run_seconds(PeerId peer, double peer_seconds) const {
  if (const auto before = before_.find(peer); before != before_.end())
    return before->second.seconds + peer_seconds;
  // The offset is unknown until the peer's first record arrives.
  if (records_.empty()) return peer_seconds;
  return std::max(peer_seconds, std::ranges::max(records_, {}, &IntervalRecord::seconds).seconds);
}

void MetricsAggregator::catch_up(PeerId peer, double peer_seconds) {
  if (!joined_at_.contains(peer)) return;
  double& offset = before_[peer].seconds;
  for (const auto& [other, totals] : latest_totals_)
    if (other != peer) offset = std::max(offset, totals.seconds - peer_seconds);
}

void MetricsAggregator::left(PeerId peer) {
  latest_.erase(peer);
  if (absent_.insert(peer).second) complete_ready_steps();
}

void MetricsAggregator::complete_ready_steps() {
  for (auto at = steps_.begin(); at != steps_.end();) {
    const std::uint64_t step = at->first;
    ++at;  // complete_step() erases the entry
    if (all_reported(step)) complete_step(step);
  }
  take_ready_async_records();
  while (!groups_.empty() && complete()) complete_first_group();
}

void MetricsAggregator::flush() {
  for (auto& [step, records] : std::exchange(steps_, {}))
    for (auto& [peer, record] : records) write(record.record);
  for (auto& [time, record] : std::exchange(unordered_, {})) add_to_group(std::move(record));
  while (!groups_.empty()) complete_first_group();
}

void MetricsAggregator::rejoined(PeerId peer) { absent_.erase(peer); }

// Peers report steps in order, so a rejoined peer that has reported a later step has skipped this one. A
// summary follows the last record of its peer, which may have taken fewer steps than the others.
bool MetricsAggregator::all_reported(std::uint64_t step) {
  const auto records = steps_.find(step);
  for (std::size_t checked = 0; checked < peers_; ++checked, awaited_ = (awaited_ + 1) % peers_) {
    const auto peer = static_cast<PeerId>(awaited_);
    if (absent_.contains(peer) || summaries_.contains(peer) || records->second.contains(peer)) continue;
    const auto last = reported_.find(peer);
    if (last == reported_.end() || last->second < step) return false;
  }
  return true;
}

// On a dense graph, it is many times larger than the rest of the row.
void MetricsAggregator::drop_staleness(IntervalRecord& row) {
  if (!row.staleness.empty()) has_heard_neighbours_ = true;
  row.staleness.clear();
  row.staleness.shrink_to_fit();
}

void MetricsAggregator::write(IntervalRecord& row) {
  if (row.peer < writers_.size())
    if (const auto written = writers_[row.peer].append(row); !written && !write_failed_) {
      write_failed_ = true;  // losing metrics is no reason to stop training
      log_.error("{}", written.error().message);
    }
  drop_staleness(row);
  records_.push_back(row);
  if (row.excluded) return;
  const double accuracy = accuracy_to_show(row);
  if (std::isnan(accuracy)) return;
  if (row.logged_only)
    accuracies_[row.peer] = accuracy;
  else
    accuracies_.erase(row.peer);  // the interval has a newer one
}

// Whether no peer can still send a record from before this time.
bool MetricsAggregator::all_passed(double seconds) {
  for (std::size_t checked = 0; checked < peers_; ++checked, awaited_ = (awaited_ + 1) % peers_) {
    const auto peer = static_cast<PeerId>(awaited_);
    if (absent_.contains(peer) || summaries_.contains(peer)) continue;
    const auto last = latest_totals_.find(peer);
    if (last == latest_totals_.end() || last->second.seconds < seconds) return false;
  }
  return true;
}

void MetricsAggregator::take_ready_async_records() {
  // The others train on while a peer is silent, and their metrics must not wait for it indefinitely.
  constexpr std::size_t kMaxRecordsPerPeer = 16;
  while (!unordered_.empty() &&
         (unordered_.size() > kMaxRecordsPerPeer * peers_ || all_passed(unordered_.begin()->first)))
    add_to_group(std::move(unordered_.extract(unordered_.begin()).mapped()));
}

// Peers that keep the same pace get one group for each step, even if one of them is a little ahead.
void MetricsAggregator::add_to_group(messages::Record record) {
  const PeerId peer = record.record.peer;
  const std::uint64_t step = record.record.step;
  const auto has_peer = [peer](const RecordGroup& each) { return each.records.contains(peer); };
  const auto later = std::find_if(groups_.rbegin(), groups_.rend(), has_peer).base();
  if (record.record.logged_only) {
    if (later == groups_.begin()) return write(record.record);
    return std::prev(later)->logged.push_back(std::move(record.record));
  }

  auto group =
      std::find_if(later, groups_.end(), [step](const RecordGroup& each) { return each.step >= step; });
  if (group == groups_.end()) {
    if (later == groups_.end()) groups_.push_back({.step = step});
    group = std::prev(groups_.end());
  }
  group->records.emplace(peer, std::move(record));

  const auto is_complete = [&](const RecordGroup& first) {
    if (first.records.size() + absent_.size() >= peers_) return true;
    return groups_.size() > 1 && step > first.step + messages::kMaxLeadSteps;
  };
  while (!groups_.empty() && is_complete(groups_.front())) complete_first_group();
}

// A peer that has no record in the group counts with its previous one.
void MetricsAggregator::complete_first_group() {
  RecordGroup group = std::move(groups_.front());
  groups_.pop_front();
  for (const auto& [peer, record] : group.records)
    if (!absent_.contains(peer)) latest_.insert_or_assign(peer, record);
  const bool all = !latest_.empty() && latest_.size() + absent_.size() == peers_;
  double distance = kUnknown;
  if (all) {
    const std::optional<double> observed = last_observed_distance(group.records);
    distance = observed ? *observed : distance_of_records(latest_);
  }
  for (auto& [peer, record] : group.records) {
    record.record.consensus_distance = distance;
    write(record.record);
  }
  for (IntervalRecord& row : group.logged) write(row);
  if (!all) return;
  async_rows_ += group.records.size();
  if (async_rows_ < latest_.size()) return;
  async_rows_ = 0;
  std::vector<const IntervalRecord*> rows;
  std::uint64_t steps = 0;
  for (const auto& [peer, one] : latest_) {
    rows.push_back(&one.record);
    steps += one.record.step;
  }
  completed_.push_back(mean_of(rows));
  completed_.back().step = steps / latest_.size();
  completed_.back().consensus_distance = distance;
}

// Computes the consensus distance and writes the rows of a step that all peers have reported.
void MetricsAggregator::complete_step(std::uint64_t step) {
  auto& records = steps_[step];
  completed_until_ = std::max(completed_until_.value_or(0), step);
  for (auto& [peer, record] : records)
    if (record.record.logged_only) write(record.record);
  std::erase_if(records, [](const auto& entry) { return entry.second.record.logged_only; });
  if (records.empty()) {
    steps_.erase(step);
    return;
  }
  if (replica_status_) replica_status_ = check_replicas(run_, records);
  // The models of the peers that have finished still count, but they have no sketch of this step.
  const bool partial = std::ranges::any_of(summaries_, [&](const auto& entry) {
    return entry.second.steps < step && !absent_.contains(entry.first);
  });
  const bool single = records.size() == 1 && peers_ - absent_.size() > 1;
  const double distance = partial || single ? kUnknown : distance_of_records(records);
  std::vector<const IntervalRecord*> rows;
  for (auto& [peer, record] : records) {
    IntervalRecord& row = record.record;
    row.consensus_distance = distance;
    rows.push_back(&row);
    write(row);
  }
  completed_.push_back(mean_of(rows));
  steps_.erase(step);
}

std::vector<Status> MetricsAggregator::intervals() {
  if (!completed_.empty() && !accuracies_.empty()) {
    const double share = 1 / static_cast<double>(accuracies_.size());
    completed_.back().accuracy = 0;
    for (const auto& [peer, value] : std::exchange(accuracies_, {}))
      completed_.back().accuracy += value * share;
  }
  return std::exchange(completed_, {});
}

std::vector<IntervalRecord> MetricsAggregator::take_new_records() {
  const auto first = static_cast<std::ptrdiff_t>(std::exchange(taken_records_, records_.size()));
  return {records_.begin() + first, records_.end()};
}

bool MetricsAggregator::complete() const {
  if (absent_.size() + summaries_.size() < peers_) return false;
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (!absent_.contains(peer) && !summaries_.contains(peer)) return false;
  return true;
}

Result<RunSummary> MetricsAggregator::finish(const std::optional<Evaluation>& result,
                                             std::optional<PeerId> hub, std::size_t batch_size,
                                             std::uint64_t from, const std::string& speedup_estimate,
                                             const std::string& plan, const Accounts& accounts,
                                             const std::string& advice) {
  RunSummary summary;
  summary.speedup_estimate = log_.peer_names().apply(speedup_estimate);
  summary.plan = plan;
  summary.hub = hub;
  summary.balanced = run_.balance.enabled();
  summary.algorithm = describe_algorithm(run_);
  summary.topology = describe_graph(topology_, records_);
  summary.codec = describe_codec(run_.compression);
  summary.transport = transport_;
  summary.seed = run_.seeds.exchange;
  summary.parameters = parameters_;
  if (result) {
    summary.mean_model_loss = result->loss;
    summary.mean_model_accuracy = result->accuracy;
  } else if (hub && summaries_.contains(*hub)) {
    summary.mean_model_loss = summaries_[*hub].loss;
    summary.mean_model_accuracy = summaries_[*hub].accuracy;
  }
  for (const auto& [peer, one] : summaries_) summary.peers.push_back(one);
  if (result) {
    for (const auto& [name, value] : result->scalars)
      for (PeerSummary& peer : summary.peers) peer.scalars["averaged_" + name] = value;
  }
  // A script's peers may evaluate the final model on different data.
  summary.mean_model_loss =
      take_mean(summary.peers, kAveragedTestLossMetric).value_or(summary.mean_model_loss);
  summary.mean_model_accuracy =
      take_mean(summary.peers, kAveragedAccuracyMetric).value_or(summary.mean_model_accuracy);
  double duration = 0;
  for (const auto& [peer, one] : summaries_) duration = std::max(duration, run_seconds(peer, one.wall_s));
  compute_totals(summary, batch_size, first_covered_step(from), duration);
  summary.job = summarize_job(accounts);
  summary.job.advice = advice;
  add_times_of_earlier_processes(accounts, summary);
  if (!summary.peers.empty()) {
    const std::uint64_t steps = std::ranges::max(summary.peers, {}, &PeerSummary::steps).steps;
    const Round rounds = std::ranges::max(summary.peers, {}, &PeerSummary::rounds).rounds;
    if (const auto warning = unused_gossip_warning(run_, steps, rounds, has_heard_neighbours_, from))
      log_.warn("{}", *warning);
  }
  if (const std::string warning = uneven_steps_warning(run_, summary.peers); !warning.empty())
    log_.warn("{}", warning);
  if (out_.empty()) return summary;
  std::uint64_t lost = 0;
  for (const RecordWriter& writer : writers_) lost += writer.lost();
  if (lost > 0) log_.warn("{} metrics records could not be written and are missing from the output", lost);
  GOSSAMER_TRY(write_summary(out_ + "/summary.json", summary));
  if (run_.temporary) return summary;
  ReportInput report;
  report.title = run_.name.empty() ? run_.algorithm : run_.name;
  report.runs.push_back({.name = report.title,
                         .summary = summary,
                         .records = records_,
                         .run_yaml = to_yaml(run_),
                         .topology_svg = topology_svg_,
                         .incidents = incidents_});
  GOSSAMER_TRY(write_file_atomically(out_ + "/report.html", report_html(report)));
  return summary;
}

}  // namespace gossamer
