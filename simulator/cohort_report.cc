#include "simulator/cohort_report.h"

#include <algorithm>
#include <utility>

#include "runtime/monitoring/metrics/accounts.h"
#include "simulator/preparation.h"

namespace gossamer::sim {
namespace {

// The job ends with the last step of the slowest peer.
Accounts accounts_of(std::span<const PeerCosts> peers, std::uint64_t steps, std::uint64_t micro_batches) {
  Duration end{};
  for (const PeerCosts& costs : peers) end = std::max(end, costs.started + costs.elapsed());
  Accounts all{.age_s = seconds(end)};
  for (PeerId peer = 0; peer < peers.size(); ++peer) {
    const PeerCosts& costs = peers[peer];
    Account account{.peer = peer,
                    .bytes_sent = costs.bytes_sent,
                    .bytes_received = costs.bytes_received,
                    .micro_batches = micro_batches,
                    .last_step = steps};
    account.seconds_of(TimeUse::start) = seconds(costs.started);
    account.seconds_of(TimeUse::computing) = seconds(costs.computed);
    account.seconds_of(TimeUse::waiting) = seconds(costs.waited);
    account.seconds_of(TimeUse::finish) = seconds(end - costs.started - costs.elapsed());
    all.processes.push_back(account);
  }
  return all;
}

}  // namespace

CohortReport::CohortReport(Setup setup)
    : setup_(std::move(setup)),
      aggregator_(setup_.run, setup_.topology, setup_.parameters, setup_.log, setup_.out, setup_.transport),
      previous_seconds_(setup_.topology.peer_count()) {}

Result<> CohortReport::open() {
  if (!setup_.out.empty()) {
    GOSSAMER_TRY_ASSIGN(DirectoryLock lock, DirectoryLock::take(setup_.out));
    lock_.emplace(std::move(lock));
  }
  allow_record_files(setup_.topology.peer_count());
  return aggregator_.open(RecordWriter::Start::fresh);
}

Result<> CohortReport::add(std::vector<messages::Record> records, std::span<const PeerCosts> costs,
                           std::span<const double> samples) {
  for (PeerId peer = 0; peer < records.size(); ++peer) {
    IntervalRecord& row = records[peer].record;
    row.peer = peer;
    row.seconds = seconds(costs[peer].elapsed());
    row.bytes_sent = costs[peer].bytes_sent;
    row.bytes_received = costs[peer].bytes_received;
    const double interval = row.seconds - std::exchange(previous_seconds_[peer], row.seconds);
    if (interval > 0) row.samples_per_s = samples[peer] / interval;
    GOSSAMER_TRY(aggregator_.add_record(peer, std::move(records[peer])));
  }
  return {};
}

void CohortReport::complete(PeerSummary& summary, const PeerCosts& costs) const {
  summary.host = setup_.host;
  summary.bytes_sent = costs.bytes_sent;
  summary.bytes_received = costs.bytes_received;
  summary.wall_s = seconds(costs.elapsed());
  summary.compute_s = seconds(costs.computed);
  summary.wait_s = seconds(costs.waited);
  summary.phases[std::string(phase_name(RunPhase::training))] = summary.wall_s;
}

Result<RunSummary> CohortReport::finish(std::vector<PeerSummary> summaries, std::span<const PeerCosts> costs,
                                        const Ending& ending) {
  const std::uint64_t steps = summaries.front().steps;
  for (PeerId peer = 0; peer < summaries.size(); ++peer) {
    complete(summaries[peer], costs[peer]);
    GOSSAMER_TRY(aggregator_.add_summary(peer, std::move(summaries[peer])));
  }
  return aggregator_.finish(ending.average, ending.server, ending.samples_per_step, 0, ending.verdict,
                            ending.plan, accounts_of(costs, steps, ending.micro_batches), ending.imbalance);
}

}  // namespace gossamer::sim
