#include "simulator/rules/rule_clock.h"

#include <algorithm>
#include <utility>

#include "simulator/lockstep/clock_plan.h"
#include "simulator/lockstep/lockstep.h"
#include "simulator/preparation.h"
#include "topologies/topology_spec.h"

namespace gossamer::sim {
namespace {

// The messages of a rule get the windows and the pacing of plain gossip on the same graph.
RunConfig as_plain_gossip(RunConfig run) {
  run.algorithm = "d-psgd";
  run.compression = {};
  return run;
}

}  // namespace

std::string obstacle_to_rule_clock(const RunConfig& run, const NetworkOptions& network,
                                   const FaultPlan& faults) {
  SimulationSetup setup;
  setup.run = as_plain_gossip(run);
  setup.network = network;
  setup.faults = faults;
  return obstacle_to_lockstep(setup);
}

RuleClock::RuleClock(RunConfig run, NetworkOptions network)
    : run_(std::move(run)), network_(std::move(network)) {}

Result<std::unique_ptr<RuleClock>> RuleClock::create(const RunConfig& run, const NetworkOptions& network,
                                                     std::size_t parameters) {
  GOSSAMER_TRY_ASSIGN(const std::unique_ptr<Topology> topology, make_topology(run.topology));
  const std::size_t peers = topology->peer_count();
  GOSSAMER_TRY(validate(network, FaultPlan(), peers));
  if (run.check_memory) GOSSAMER_TRY(check_edge_memory(peers, topology->properties().degree.value_or(1)));

  std::unique_ptr<RuleClock> result(new RuleClock(as_plain_gossip(run), network));
  RunConfig& plain = result->run_;
  plain.network.bandwidth_delay = measure_network(plain, network, peers).bandwidth_delay;
  const Layout model = Layout::flat(parameters);
  const BufferPlan buffers(plain, *topology, model);
  const std::size_t chunk_bytes = buffers.chunks(0).front().layout.size() * sizeof(float);
  if (buffers.chunks(0).size() > 1) result->piece_bytes_ = chunk_bytes;
  GOSSAMER_TRY_ASSIGN(StepClockSetup setup,
                      plan_clock(plain, plain, *topology, buffers, model, chunk_bytes, run.seeds.network));
  setup.on_step = std::bind_front(&RuleClock::time_step, result.get());
  result->clock_ = StepClock::create(result->network_, plain.trainer, std::move(setup));
  return result;
}

void RuleClock::compute() {
  if (is_open()) flush();
  computes_ = true;
}

Result<> RuleClock::exchange(std::span<const std::int64_t> senders, std::span<const std::int64_t> receivers,
                             std::span<const std::int64_t> bytes) {
  if (receivers.size() != senders.size() || bytes.size() != senders.size())
    return fail(Errc::invalid_argument, "each message needs a sender, a receiver and a size");
  const auto is_peer = [this](std::int64_t rank) {
    return rank >= 0 && std::cmp_less(rank, run_.topology.peers);
  };
  // The chunks of a step advance independently, but a rule waits for the whole message.
  const auto is_long = [this](std::int64_t size) { return std::cmp_greater(size, piece_bytes_); };
  const bool has_pieces = std::ranges::any_of(bytes, is_long);
  if (!payloads_.empty() && (has_pieces || has_pieces_)) flush();
  has_pieces_ = has_pieces;
  ++phase_;
  for (std::size_t i = 0; i < senders.size(); ++i) {
    if (!is_peer(senders[i]) || !is_peer(receivers[i]) || senders[i] == receivers[i] || bytes[i] < 0)
      return fail(Errc::invalid_argument, "a message must join two peers of the run, and have a size");
    add_message(static_cast<PeerId>(senders[i]), static_cast<PeerId>(receivers[i]),
                static_cast<std::size_t>(bytes[i]));
  }
  return {};
}

void RuleClock::add_message(PeerId from, PeerId to, std::size_t bytes) {
  std::uint32_t chunk = 0;
  do {
    const std::size_t piece = std::min(bytes, piece_bytes_);
    payloads_.push_back(
        {.from = from, .to = to, .chunk = chunk++, .sent_in = phase_, .used_in = phase_, .bytes = piece});
    bytes -= piece;
  } while (bytes > 0);
}

void RuleClock::end_step(bool is_marked) {
  const std::size_t peers = run_.topology.peers;
  if (is_marked) marks_.push_back({added_steps_ + 1, std::vector<PeerCosts>(peers), peers});
  flush();
}

void RuleClock::flush() {
  ++added_steps_;
  phase_ = 0;
  clock_->add_step(std::exchange(payloads_, {}), std::exchange(computes_, false));
}

void RuleClock::time_step(PeerId peer, std::uint64_t steps) {
  const auto mark = std::ranges::lower_bound(marks_, steps, {}, &Mark::steps);
  if (mark == marks_.end() || mark->steps != steps) return;
  mark->costs[peer] = clock_->costs(peer);
  --mark->untimed;
}

std::vector<std::vector<PeerCosts>> RuleClock::take_marks() {
  std::vector<std::vector<PeerCosts>> timed;
  for (; !marks_.empty() && marks_.front().untimed == 0; marks_.pop_front())
    timed.push_back(std::move(marks_.front().costs));
  return timed;
}

std::vector<PeerCosts> RuleClock::finish() {
  if (is_open()) flush();
  clock_->finish();
  std::vector<PeerCosts> costs;
  for (PeerId peer = 0; peer < run_.topology.peers; ++peer) costs.push_back(clock_->costs(peer));
  return costs;
}

}  // namespace gossamer::sim
