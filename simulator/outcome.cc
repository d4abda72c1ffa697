#include "simulator/outcome.h"

#include <string>
#include <utility>

#include "runtime/monitoring/collector/aggregator.h"
#include "runtime/monitoring/metrics/summary.h"

namespace gossamer::sim {

void copy_totals(const PeerSummary& from, PeerOutcome& to) {
  to.steps = from.steps;
  to.rounds = from.rounds;
  to.compute_s = from.compute_s;
  to.wait_s = from.wait_s;
  to.finished_s = from.wall_s;
}

RunSummary summarize_run(const RunConfig& run, const Topology& topology, std::size_t parameters,
                         const SimulationOutcome& outcome, std::vector<PeerSummary> peers) {
  RunSummary summary{.ended = !outcome.error,
                     .algorithm = run.algorithm,
                     .topology = std::string(topology.name()),
                     .codec = describe_codec(run.compression),
                     .transport = "simulated",
                     .seed = run.seeds.exchange,
                     .parameters = parameters,
                     .peers = std::move(peers)};
  if (summary.peers.empty()) return summary;
  summary.mean_model_loss = outcome.loss;
  summary.mean_model_accuracy = outcome.accuracy;
  compute_totals(summary, run.trainer.batch_size, 0);
  return summary;
}

}  // namespace gossamer::sim
