#include "simulator/rules/rule_report.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "runtime/config/placement.h"
#include "simulator/lockstep/costs.h"
#include "simulator/preparation.h"
#include "topologies/topology_spec.h"

namespace gossamer::sim {
namespace {

bool covers(const RuleRecord& record, std::size_t peers) {
  const auto is_complete = [peers](const auto& entry) { return entry.second.size() == peers; };
  return record.costs.size() == peers && record.losses.size() == peers && record.excluded.size() == peers &&
         std::ranges::all_of(record.values, is_complete);
}

// The result lacks the throughput.
IntervalRecord row_of(const RuleRecord& record, PeerId peer) {
  const PeerCosts& costs = record.costs[peer];
  IntervalRecord row;
  row.peer = peer;
  row.step = record.step;
  row.round = record.round;
  row.epoch = record.epoch;
  row.seconds = seconds(costs.elapsed());
  row.loss = record.losses[peer];
  row.learning_rate = record.learning_rate;
  row.bytes_sent = costs.bytes_sent;
  row.bytes_received = costs.bytes_received;
  row.excluded = record.excluded[peer];
  for (const auto& [name, values] : record.values)
    if (!std::isnan(values[peer])) row.logged_value(name) = values[peer];
  return row;
}

Evaluation to_evaluation(const std::map<std::string, double>& values) {
  IntervalRecord row;
  for (const auto& [name, value] : values) row.logged_value(name) = value;
  return {.loss = row.test_loss, .accuracy = row.accuracy, .scalars = std::move(row.scalars)};
}

}  // namespace

RuleReport::RuleReport(Setup setup, std::unique_ptr<Topology> topology, DirectoryLock lock)
    : setup_(std::move(setup)),
      topology_(std::move(topology)),
      lock_(std::move(lock)),
      aggregator_(std::in_place, setup_.run, *topology_, setup_.parameters, log_, setup_.out,
                  setup_.transport),
      previous_seconds_(topology_->peer_count()) {
  log_.set_peer_names(given_names(setup_.run.topology));
}

Result<std::unique_ptr<RuleReport>> RuleReport::open(Setup setup) {
  GOSSAMER_TRY_ASSIGN(std::unique_ptr<Topology> topology, make_topology(setup.run.topology));
  GOSSAMER_TRY_ASSIGN(DirectoryLock lock, DirectoryLock::take(setup.out));
  allow_record_files(topology->peer_count());
  std::unique_ptr<RuleReport> report(new RuleReport(std::move(setup), std::move(topology), std::move(lock)));
  GOSSAMER_TRY(report->aggregator_->open(RecordWriter::Start::fresh));
  return report;
}

Result<> RuleReport::add(const RuleRecord& record, std::span<const double> sketches,
                         std::span<const double> samples) {
  const std::size_t peers = topology_->peer_count();
  if (!aggregator_ || !covers(record, peers) || samples.size() != peers)
    return fail(Errc::invalid_argument, "a record needs an open report, and the values of all peers");
  const std::size_t width = sketches.size() / peers;
  for (PeerId peer = 0; peer < peers; ++peer) {
    IntervalRecord row = row_of(record, peer);
    const double interval = row.seconds - std::exchange(previous_seconds_[peer], row.seconds);
    if (interval > 0) row.samples_per_s = samples[peer] / interval;
    const std::span<const double> sketch = sketches.subspan(peer * width, width);
    GOSSAMER_TRY(aggregator_->add_record(peer, {std::move(row), {sketch.begin(), sketch.end()}}));
  }
  return {};
}

Result<> RuleReport::finish(const RuleRecord& last, const RuleResult& result) {
  const std::size_t peers = topology_->peer_count();
  if (!aggregator_ || !covers(last, peers) || result.samples.size() != peers ||
      result.distances.size() != peers)
    return fail(Errc::invalid_argument, "a summary needs an open report, and the values of all peers");
  for (PeerId peer = 0; peer < peers; ++peer) {
    IntervalRecord row = row_of(last, peer);
    PeerSummary summary{.peer = peer,
                        .host = setup_.host,
                        .steps = last.step,
                        .rounds = last.round,
                        .samples = result.samples[peer],
                        .loss = row.test_loss,
                        .accuracy = row.accuracy,
                        .distance = result.distances[peer],
                        .scalars = std::move(row.scalars),
                        .excluded = row.excluded};
    add_to_summary(last.costs[peer], summary);
    GOSSAMER_TRY(aggregator_->add_summary(peer, std::move(summary)));
  }
  const TrainerOptions& training = setup_.run.trainer;
  const std::uint64_t batches = result.gradients * training.gradient_accumulation_steps;
  const std::size_t samples_per_step = training.batch_size * batches / last.step;
  GOSSAMER_TRY(aggregator_->finish(to_evaluation(result.average), std::nullopt, samples_per_step, 0, "", "",
                                   accounts_of(last.costs, last.step, batches), ""));
  return {};
}

void RuleReport::close() {
  aggregator_.reset();
  lock_.reset();
}

}  // namespace gossamer::sim
