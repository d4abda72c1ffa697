// Swarm testing: simulates random configurations, networks and faults, each reproducible from one seed.
//
// The seed selects the algorithm, codec, graph, peer count, synchronization, overlap, local steps, mixing
// order, delays, bandwidths and clocks, as well as the types and rates of faults. Each fault type is often
// disabled, so that it does not mask bugs that the others would expose. Newly registered algorithms are
// included automatically.
//
// Every run must terminate with finite results and no checker violations. Only coordinators may have more
// than O(log N) control connections. Synchronous runs must be bitwise identical to a fault-free run.
//
// For algorithms that support elastic membership, half of the runs include crashes and rejoins. Fewer than
// half of the peers are down at any time. A reduced view can still lose its quorum during a view change, so
// that error is accepted. Some of these runs also grow, or are partitioned so that one side must rejoin.
// Others have broken links, or a total outage, after which the peers must form the run again.
//
// A quarter of the runs are repeated with output directories and checkpoints, and either a disk of another
// run or faults while the models are written. If any peer exits with code 0, the final model must be on a
// disk.
//
//     swarm                      100 seeds, as the test suite does
//     swarm --seeds 5000         5000 seeds
//     swarm --first 77 --seeds 1 seed 77 alone
//     swarm --first 77 --seeds 1 --write DIR   also writes its files, for gossamer simulate
#include <gtest/gtest.h>

#include <fmt/format.h>
#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/file.h"
#include "base/random.h"
#include "runtime/config/check_run.h"
#include "runtime/storage/manifest.h"
#include "runtime/storage/safetensors.h"
#include "tests/base/temp_dir.h"
#include "tests/cpu_time.h"
#include "tests/simulator/checked_run.h"
#include "tests/simulator/network_yaml.h"
#include "topologies/family.h"

namespace gossamer {
namespace {

struct Request {
  std::uint64_t first = 1;
  std::uint64_t seeds = 100;
  std::string write;
};
Request& request() {
  static Request instance;
  return instance;
}

using std::chrono::microseconds;
using std::chrono::milliseconds;

class Draw {
 public:
  explicit Draw(std::uint64_t seed) : random_(seed, Purpose::swarm) {}
  std::uint64_t below(std::uint64_t bound) { return random_.below(bound); }
  bool chance(double probability) { return random_.uniform() < probability; }
  std::uint64_t between(std::uint64_t smallest, std::uint64_t largest) {
    return smallest + random_.below(largest - smallest + 1);
  }
  template <class List>
  auto& of(const List& list) {
    return list[random_.below(std::size(list))];
  }
  // Samples a duration log-uniformly.
  Duration time(double min_us, double max_us) {
    return from_seconds(min_us * std::pow(max_us / min_us, random_.uniform()) * 1e-6);
  }
  double real(double largest) { return largest * random_.uniform(); }

 private:
  Random random_;
};

sim::Delay delay(Draw& draw, double min_us, double max_us) {
  sim::Delay delay{.base = draw.time(min_us, max_us)};
  switch (draw.between(0, 3)) {
    case 0: break;
    case 1:
      delay.kind = sim::Delay::Kind::uniform;
      delay.spread = delay.base + draw.time(min_us, max_us);
      break;
    case 2:
      delay.kind = sim::Delay::Kind::exponential;
      delay.spread = draw.time(min_us, max_us);
      break;
    case 3:
      delay.kind = sim::Delay::Kind::lognormal;
      delay.sigma = draw.real(1.5);
      break;
  }
  return delay;
}

// Few families are trees or stars, so algorithms that need one get it directly.
std::string draw_family(Draw& draw, const Algorithm& algorithm) {
  constexpr std::string_view kTrees[] = {"path", "star", "binary-tree"};
  if (algorithm.shape == Shape::star) return "star";
  if (algorithm.shape == Shape::tree) return std::string(draw.of(kTrees));
  const std::string_view family = draw.of(families()).name;
  return std::string(family == "empty" ? "ring" : family);  // the checks need peers that communicate
}

RunConfig draw_run(Draw& draw, std::uint64_t seed) {
  RunConfig run;
  // Consecutive seeds take the algorithms in turn.
  const Algorithm& algorithm = algorithms()[seed % algorithms().size()];
  run.name = fmt::format("swarm-{}", seed);
  run.algorithm = algorithm.name;
  run.seeds = Seeds(seed);
  run.topology = family_spec(draw_family(draw, algorithm), algorithm.shape == Shape::power_of_two
                                                               ? std::size_t{2} << draw.below(3)
                                                               : draw.between(2, 12));
  run.topology.seed = seed;
  if (draw.chance(0.15)) run.topology.weights = WeightRule::lazy;
  constexpr CodecId kAny[] = {CodecId::none,      CodecId::fp16,    CodecId::bf16,     CodecId::top_k,
                              CodecId::random_k,  CodecId::sign,    CodecId::qsgd,     CodecId::fp8,
                              CodecId::int8,      CodecId::int4,    CodecId::terngrad, CodecId::natural,
                              CodecId::threshold, CodecId::low_rank};
  constexpr CodecId kExact[] = {CodecId::none, CodecId::fp16, CodecId::bf16};
  run.compression.codec = algorithm.fp32_only      ? CodecId::none
                          : algorithm.lossy_codecs ? draw.of(kAny)
                                                   : draw.of(kExact);
  run.compression.ratio = 0.05 + draw.real(0.5);
  run.compression.threshold = 0.001 + 0.05 * run.compression.ratio;
  run.compression.levels = static_cast<std::uint32_t>(draw.between(3, 63));
  if (draw.chance(0.5) && run.compression.codec != CodecId::low_rank) run.compression.scope = Scope::model;
  run.mixing.options["step_size"] = algorithm.lossy_codecs ? 0.05 + draw.real(0.25) : 1;
  run.mixing.options["bound"] = 100.0;  // heterogeneous peers drift far apart
  run.mixing.verify_replicas = draw.chance(0.3);
  std::erase_if(run.mixing.options,
                [&](const auto& setting) { return !algorithm.find_option(setting.first); });
  if (draw.chance(0.3)) run.mixing.order = MixingOrder::combine_then_adapt;
  if (draw.chance(0.3)) run.overlap = Overlap::delayed;
  if (algorithm.asynchronous)
    run.synchronization.mode = Synchronization::async;
  else if (algorithm.rounds_overlap && draw.chance(0.4))
    run.synchronization.mode = Synchronization::stale;
  run.synchronization.stale = static_cast<std::uint32_t>(draw.between(1, 4));
  if (algorithm.exchanges == Exchanges::model && draw.chance(0.4))
    run.synchronization.local_steps = static_cast<std::uint32_t>(draw.between(2, 5));
  run.trainer.task = {.kind = "quadratic",
                      .dimension = draw.between(1, 60),
                      .condition = 4,
                      .heterogeneity = 1,
                      .noise = 0.1};
  run.trainer.batch_size = 1;
  run.trainer.steps = draw.between(1, 30);
  run.trainer.optimizer.learning_rate = 0.02 + draw.real(0.05);
  if (!algorithm.own_momentum && draw.chance(0.2)) run.trainer.optimizer.momentum = 0.5;
  run.transport.checksum = draw.chance(0.3);
  if (algorithm.name == "diloco") {
    if (draw.chance(0.7)) run.topology = family_spec("complete", run.topology.peers);
    if (draw.chance(0.5)) run.compression.codec = CodecId::int8;
    if (draw.chance(0.5)) run.synchronization.fragments = run.synchronization.local_steps;
  }
  return run;
}

void draw_network(Draw& draw, std::size_t peers, sim::SimulationSetup* setup) {
  sim::NetworkOptions& network = setup->network;
  network.latency = delay(draw, 1, 20000);
  if (draw.chance(0.3)) network.bandwidth = 1e4 * std::pow(10, draw.real(4));
  if (draw.chance(0.3)) network.nic_bandwidth = 1e4 * std::pow(10, draw.real(4));
  network.in_order = draw.chance(0.5);
  network.puts_in_flight_max = draw.chance(0.3) ? 1 : draw.between(2, 64);
  network.resend_after = draw.time(1000, 500000);
  network.compute = delay(draw, 10, 50000);
  if (draw.chance(0.3))
    network.stragglers = {
        {.peer = static_cast<PeerId>(draw.between(0, peers - 1)), .factor = 1 + draw.real(50)}};
  if (draw.chance(0.3)) network.clock_drift = draw.real(1e-3);
  if (draw.chance(0.3)) network.clock_offset = std::chrono::seconds(1000);
  sim::FaultPlan& faults = setup->faults;
  if (draw.chance(0.5)) faults.loss = draw.real(0.3);
  if (draw.chance(0.5)) faults.duplicate = draw.real(0.5);
  if (draw.chance(0.5)) faults.reorder = draw.real(0.5);
  faults.reorder_delay = draw.time(10, 1000000);
  if (draw.chance(0.4)) faults.reject = draw.real(0.5);
  if (draw.chance(0.25)) {
    const Duration from = draw.time(100, 500000);
    sim::PartitionFault cut{
        .from = from, .until = from + draw.time(1000, 3000000), .one_way = draw.chance(0.5)};
    for (PeerId peer = 0; peer < peers; ++peer)
      if (draw.chance(0.5)) cut.peers.push_back(peer);
    if (!cut.peers.empty()) faults.partitions.push_back(std::move(cut));
  }
  if (draw.chance(0.25))
    faults.pauses.push_back({.peer = static_cast<PeerId>(draw.between(0, peers - 1)),
                             .at = draw.time(100, 500000),
                             .length = draw.time(1000, 2000000)});
}

// Samples crashes and restarts from a separate random stream. `length` is the fault-free duration in seconds.
void draw_churn(Draw& draw, double length, sim::SimulationSetup* setup) {
  const std::size_t peers = setup->run.topology.peers;
  const double us = 1e6 * length;
  // The parameter server is a single point of failure, so it never pauses or crashes.
  const bool server = find_algorithm(setup->run.algorithm)->shape == Shape::star;
  if (server)
    std::erase_if(setup->faults.pauses, [](const sim::PauseOptions& pause) { return pause.peer == 0; });
  setup->run.timeouts.heartbeat = draw.time(us / 20, us);
  setup->run.timeouts.rejoin = from_seconds(20 + 10 * length);  // polling for a quorum is costly to simulate
  if (draw.chance(0.5)) setup->network.control = delay(draw, us / 1000, us / 20);
  struct Absence {
    PeerId peer;
    Duration from, until;
  };
  constexpr Duration kNever = Duration::max();
  std::vector<Absence> absences;
  for (std::uint64_t events = draw.between(1, 8); events > 0; --events) {
    sim::CrashOptions crash{.peer = static_cast<PeerId>(draw.between(0, peers - 1)),
                            .at = from_seconds(length * draw.real(1.1))};
    // Often crash during the view change caused by the previous event.
    if (!absences.empty() && draw.chance(0.4))
      crash.at = (draw.chance(0.5) || absences.back().until == kNever ? absences.back().from
                                                                      : absences.back().until) +
                 draw.time(us / 1000, us / 20);
    crash.noticed_after = draw.time(us / 10000, us / 20);
    if (draw.chance(0.75)) crash.restart_after = draw.time(us / 1000, us / 2);
    const Absence absence{crash.peer, crash.at,
                          crash.restart_after ? crash.at + *crash.restart_after : kNever};
    std::set<PeerId> at_once{crash.peer};
    for (const Absence& other : absences)
      if (other.from <= absence.until && absence.from <= other.until) at_once.insert(other.peer);
    if (2 * at_once.size() >= peers || (server && crash.peer == 0)) continue;
    absences.push_back(absence);
    setup->faults.crashes.push_back(crash);
  }
  for (sim::PauseOptions& pause : setup->faults.pauses)
    if (draw.chance(0.5)) pause.restart_after = draw.time(us / 1000, us / 2);
}

// Adds peers that start late, or a partition that outlasts the heartbeat timeout, or both.
void draw_growth_and_outage(Draw draw, double length, sim::SimulationSetup* setup) {
  const std::size_t peers = setup->run.topology.peers;
  const bool grows = draw.chance(0.3);
  const bool splits = draw.chance(0.3);
  // The crashes were drawn for the full membership, and would often leave no quorum.
  if ((grows || splits) && draw.chance(0.6)) setup->faults.crashes.clear();
  if (grows) {
    for (PeerId peer = 1; peer < peers; ++peer)
      if (draw.chance(0.4)) setup->faults.late_starts.push_back({peer, from_seconds(length * draw.real(1))});
    setup->run.membership.min_peers = draw.between(1, peers - setup->faults.late_starts.size());
    setup->run.membership.last_call = milliseconds(1);
  }
  if (!splits) return;
  sim::PartitionFault outage{.from = from_seconds(length * draw.real(1)), .control = true};
  outage.until = outage.from + setup->run.timeouts.heartbeat + from_seconds(length * draw.real(0.3));
  for (PeerId peer = 0; peer < peers; ++peer)
    if (draw.chance(0.4)) outage.peers.push_back(peer);
  if (!outage.peers.empty()) setup->faults.partitions.push_back(std::move(outage));
}

// Adds one or two broken links, or an outage that separates all peers.
void draw_links_and_blackout(Draw draw, double length, sim::SimulationSetup* setup) {
  sim::FaultPlan& faults = setup->faults;
  const std::size_t peers = setup->run.topology.peers;
  const bool blackout = draw.chance(0.25);
  if (!blackout && !draw.chance(0.5)) return;
  if (draw.chance(0.6)) faults.crashes.clear();
  const auto interval = [&] {
    const Duration from = from_seconds(length * draw.real(1));
    return std::pair(from, from + 2 * setup->run.timeouts.heartbeat + from_seconds(length * draw.real(1)));
  };
  if (blackout) {
    const auto [from, until] = interval();
    std::erase_if(faults.partitions, [](const sim::PartitionFault& cut) { return cut.control; });
    faults.partitions.push_back({.from = from, .until = until, .control = true, .isolated = true});
    for (PeerId peer = 0; peer < peers; ++peer) faults.partitions.back().peers.push_back(peer);
    return;
  }
  for (std::uint64_t count = draw.between(1, 2); count > 0; --count) {
    const auto [from, until] = interval();
    const auto a = static_cast<PeerId>(draw.below(peers));
    // Most graphs link adjacent ranks.
    const auto b = static_cast<PeerId>((a + (draw.chance(0.7) ? 1 : draw.between(1, peers - 1))) % peers);
    faults.broken_links.push_back({a, b, from, until, draw.chance(0.3)});
  }
}

// Returns nullopt if the seed yields no valid configuration.
std::optional<sim::SimulationSetup> draw_setup(std::uint64_t seed) {
  Draw draw(seed);
  for (int attempt = 0; attempt < 100; ++attempt) {
    sim::SimulationSetup setup{
        .run = draw_run(draw, seed), .seed = seed, .progress_bound = std::chrono::minutes(20)};
    setup.verify_replicas = draw.chance(0.3);
    // Invalid runs are drawn again.
    if (!make_topology(setup.run.topology) || !check_run(setup.run)) continue;
    if (Draw buckets(mix_seed(seed, 2)); setup.run.overlap == Overlap::none && buckets.chance(0.3)) {
      RunConfig run = setup.run;
      run.overlap = Overlap::layerwise;
      run.trainer.task.tensors = buckets.between(1, run.trainer.task.dimension);
      run.bucket_mib =
          static_cast<double>(buckets.between(1, run.trainer.task.dimension)) * sizeof(float) / (1 << 20);
      if (buckets.chance(0.3)) run.bucket_mib = 0;
      run.priority_scheduling = buckets.chance(0.5);
      if (check_run(run)) setup.run = std::move(run);
    }
    // Tiny buffers split the model into many chunks, so that faults strike in the middle of a transfer.
    if (Draw buffers(mix_seed(seed, 5)); buffers.chance(0.5)) {
      setup.run.buffer_mib = static_cast<double>(buffers.between(32, 512)) * sizeof(float) / (1 << 20);
      if (buffers.chance(0.3) && find_algorithm(setup.run.algorithm)->find_option("replica_dtype"))
        setup.run.mixing.options["replica_dtype"] = "bf16";
    }
    draw_network(draw, setup.run.topology.peers, &setup);
    if (Draw resets(mix_seed(seed, 20)); resets.chance(0.4)) setup.faults.reset = resets.real(0.02);
    if (Draw churn(mix_seed(seed, 1)); find_algorithm(setup.run.algorithm)->elastic && churn.chance(0.5)) {
      sim::SimulationSetup baseline = setup;
      setup.run.membership.mode = MembershipMode::elastic;
      setup.run.timeouts.join = std::chrono::seconds(600);
      if (!check_run(setup.run)) continue;
      const auto without = sim::simulate(baseline);
      if (!without) continue;
      draw_churn(churn, std::max(without->seconds, 1e-3), &setup);
      draw_growth_and_outage(Draw(mix_seed(seed, 20)), std::max(without->seconds, 1e-3), &setup);
      draw_links_and_blackout(Draw(mix_seed(seed, 50)), std::max(without->seconds, 1e-3), &setup);
    }
    if (Draw around(mix_seed(seed, 3)); around.chance(0.5)) {
      RunConfig run = setup.run;
      if (around.chance(0.6)) run.outer = {.lr = 0.5 + around.real(0.5), .momentum = around.real(0.5)};
      if (around.chance(0.4))
        run.synchronization.average_every = static_cast<std::uint32_t>(around.between(1, 5));
      if (check_run(run)) setup.run = std::move(run);
    }
    if (Draw backup(mix_seed(seed, 4)); backup.chance(0.5)) {
      RunConfig run = setup.run;
      run.synchronization.backup_workers = static_cast<std::uint32_t>(backup.between(1, 3));
      run.synchronization.max_lag = static_cast<std::uint32_t>(backup.between(1, 6));
      if (check_run(run)) setup.run = std::move(run);
    }
    if (Draw hops(mix_seed(seed, 30)); hops.chance(0.6)) {
      RunConfig run = setup.run;
      run.mixing.options["hops"] = static_cast<double>(hops.between(2, 3));
      if (run.overlap == Overlap::delayed)
        run.mixing.blocking_hops = static_cast<std::uint32_t>(hops.between(0, 1));
      if (hops.chance(0.5)) run.compression = {.codec = CodecId::dither8};
      if (check_run(run)) setup.run = std::move(run);
    }
    return setup;
  }
  return std::nullopt;
}

std::string describe(const sim::SimulationSetup& setup, const sim::CheckedOutcome& outcome) {
  std::string text = fmt::format("{} on {} of {}, codec {}, synchronization {}, overlap {}, {} steps{}\n",
                                 setup.run.algorithm, setup.run.topology.schedule.front().family,
                                 setup.run.topology.peers, static_cast<int>(setup.run.compression.codec),
                                 static_cast<int>(setup.run.synchronization.mode), name(setup.run.overlap),
                                 setup.run.trainer.steps,
                                 setup.run.membership.mode == MembershipMode::elastic
                                     ? fmt::format(", {} crashes", setup.faults.crashes.size())
                                     : "");
  if (outcome.error) text += outcome.error->message + "\n";
  for (const sim::Violation& violation : outcome.violations)
    text += fmt::format("violation of {} at peer {}, round {}, {:.6g} s: {}\n", violation.checker,
                        violation.peer, violation.round, violation.seconds, violation.what);
  return text + fmt::format("replay: {}swarm --first {} --seeds 1", GOSSAMER_SWARM_DIR, setup.seed);
}

void write(const sim::SimulationSetup& setup, const std::string& directory) {
  ASSERT_TRUE(write_file_atomically(directory + "/run.yaml", to_yaml(setup.run)));
  ASSERT_TRUE(write_file_atomically(directory + "/network.yaml", sim::to_yaml(setup.network)));
  ASSERT_TRUE(write_file_atomically(directory + "/faults.yaml", sim::to_yaml(setup.faults)));
  fmt::print(
      "gossamer simulate {0}/run.yaml --network {0}/network.yaml --faults {0}/faults.yaml --seed {1}\n",
      directory, setup.seed);
}

// Whether an elastic run stopped legitimately: it lost its quorum, or all members failed while others were
// joining.
bool lost_quorum(const sim::SimulationSetup& setup, const sim::CheckedOutcome& outcome) {
  if (setup.run.membership.mode != MembershipMode::elastic || outcome.violations_found > 0 || !outcome.error)
    return false;
  // If rank 0 dies before all peers have its model, the run ends.
  if (outcome.error->message.find("had not finished broadcasting the initial model") != std::string::npos)
    return true;
  // Network faults alone never end a run.
  if (setup.faults.crashes.empty() && setup.faults.pauses.empty() && setup.faults.late_starts.empty())
    return false;
  // A parameter server without a quorum tries to rejoin, so its workers fail first.
  const bool server_lost = outcome.error->message.find("parameter server") != std::string::npos;
  const Error cause = server_lost ? outcome.peers[0].error.value_or(Error{}) : *outcome.error;
  if (cause.code == Errc::peer_gone && (cause.message.find("members are left") != std::string::npos ||
                                        cause.message.find("membership.min_peers") != std::string::npos))
    return true;
  // Which of these a joining peer reports depends on whether another one is still waiting.
  const std::string& message = outcome.error->message;
  return (message.find("did not admit this peer") != std::string::npos ||
          message.find("no running peer could send the training state to this peer; cannot rejoin: no other "
                       "member is still training") != std::string::npos) &&
         std::all_of(outcome.peers.begin(), outcome.peers.end(),
                     [](const sim::PeerOutcome& peer) { return peer.crashed || peer.error; });
}

// The coordinators are rank 0 and its backup, and one more for each fault that may replace one of them.
void expect_few_connections(const sim::SimulationSetup& setup, const sim::CheckedOutcome& outcome) {
  const sim::FaultPlan& faults = setup.faults;
  std::size_t coordinators = 2 + faults.crashes.size() + faults.pauses.size() + faults.late_starts.size();
  coordinators += faults.broken_links.size();
  for (const sim::PartitionFault& cut : faults.partitions)
    coordinators += (cut.control ? 2 : 0) + (cut.isolated ? 1 : 0);
  const std::size_t bound = 2 * std::bit_width(outcome.peers.size());
  const auto exceeds = [&](const sim::PeerOutcome& peer) { return peer.control_connections > bound; };
  EXPECT_LE(static_cast<std::size_t>(std::ranges::count_if(outcome.peers, exceeds)), coordinators)
      << describe(setup, outcome);
}

struct Tally {
  std::uint64_t simulated = 0, elastic = 0, views = 0, returns = 0, lost = 0;
  std::uint64_t grown = 0, partitioned = 0, rerouted = 0, reformed = 0;  // runs that completed
  std::map<std::string, int> algorithms;
  std::uint64_t resets = 0;
  std::uint64_t foreign = 0, exported = 0, not_exported = 0;  // runs with disks
};

// Gives all peers one directory, or each its own.
sim::SimulationSetup with_disks(sim::SimulationSetup setup, const std::string& root, bool shared) {
  for (PeerId peer = 0; peer < setup.run.topology.peers; ++peer) {
    setup.disks.push_back(fmt::format("{}/{}", root, shared ? 0 : peer));
    std::filesystem::create_directories(setup.disks.back());
  }
  return setup;
}

std::vector<Manifest> checkpoints_on(const std::string& disk) {
  return list_checkpoints(checkpoint_root(disk)).manifests;
}

// Returns the files that exist on any disk.
std::vector<std::vector<float>> read_models(const sim::SimulationSetup& setup, const std::string& prefix) {
  std::vector<std::vector<float>> models;
  for (const std::string& disk : std::set(setup.disks.begin(), setup.disks.end()))
    for (const auto& entry : std::filesystem::directory_iterator(disk)) {
      if (!entry.is_regular_file() || !entry.path().filename().string().starts_with(prefix)) continue;
      const std::string bytes = test::contents(entry.path());
      std::string data;
      const Safetensors file = parse_safetensors(bytes).value();
      for (const Safetensors::Tensor& tensor : file.tensors) data += tensor.bytes;
      EXPECT_EQ(data.size(), setup.run.trainer.task.dimension * sizeof(float)) << entry.path();
      std::memcpy(models.emplace_back(data.size() / sizeof(float)).data(), data.data(), data.size());
    }
  return models;
}

// A job restarts, and one host has the checkpoint of another run, which is further ahead.
void check_foreign_disk(Draw& draw, sim::SimulationSetup setup, const std::string& root) {
  const std::vector<sim::LateStart> late_starts = setup.faults.late_starts;
  setup.faults = {};
  setup.run.checkpoint = {.every = {}, .every_steps = 2};
  setup.run.trainer.steps = 3;
  sim::SimulationSetup own = with_disks(setup, root + "/own", false);
  own.run.membership.min_peers = 0;
  setup.run.seeds = Seeds(~setup.seed);
  setup.run.trainer.steps = 5;
  sim::SimulationSetup other = with_disks(setup, root + "/other", false);
  other.run.membership.min_peers = 0;
  for (sim::SimulationSetup* earlier : {&own, &other}) {
    const auto outcome = sim::simulate(*earlier, sim::Checks::off).value();
    ASSERT_TRUE(outcome.good()) << describe(*earlier, outcome);
  }
  const auto victim = static_cast<PeerId>(draw.between(1, own.disks.size() - 1));
  own.disks[victim] = other.disks[victim];
  const std::vector<Manifest> before = checkpoints_on(own.disks[0]),
                              foreign = checkpoints_on(own.disks[victim]);
  if (before.empty() || foreign.empty())
    return;  // an asynchronous peer may finish before the first checkpoint

  own.run.trainer.steps = 30;
  own.faults.late_starts = late_starts;
  own.run.membership.min_peers = setup.run.membership.min_peers;
  own.run.membership.force_restart = !late_starts.empty();
  const auto outcome = sim::simulate(own, sim::Checks::on).value();
  SCOPED_TRACE(describe(own, outcome));
  const sim::PeerOutcome& stranger = outcome.peers[victim];
  EXPECT_TRUE(stranger.error || stranger.crashed) << "the peer with the foreign disk has trained";
  if (late_starts.empty()) {
    EXPECT_NE(outcome.error.value_or(Error{}).message.find("different runs"), std::string::npos);
  }
  EXPECT_EQ(checkpoints_on(own.disks[victim]), foreign);
  for (const Manifest& manifest : checkpoints_on(own.disks[0])) EXPECT_EQ(manifest.run, before.front().run);
}

// Peers crash or freeze while the models are written, and some disks cannot take the final model.
void check_export(Draw& draw, sim::SimulationSetup setup, const std::string& root, Tally* tally) {
  const bool shared = draw.chance(0.5);
  setup = with_disks(std::move(setup), root, shared);
  // Survivors without a quorum poll until this expires, which would dominate the cost of the test.
  setup.run.timeouts.rejoin = std::chrono::seconds(10) + 3 * setup.run.timeouts.heartbeat;
  const std::size_t peers = setup.disks.size();
  for (std::uint64_t count = draw.between(1, 2); count > 0; --count) {
    sim::ExportFault& fault =
        setup.export_faults.emplace_back(sim::ExportFault{.final_model = draw.chance(0.7)});
    if (draw.chance(0.4)) fault.peer = static_cast<PeerId>(draw.below(peers));
    if (draw.chance(0.4)) fault.pause = setup.run.timeouts.heartbeat * static_cast<int>(draw.between(1, 3));
  }
  bool all_writable = true;
  for (const std::string& disk : std::set(setup.disks.begin(), setup.disks.end()))
    if (draw.chance(0.25)) all_writable = !std::filesystem::create_directory(disk + "/model.safetensors");
  // The run without disks has checked the training.
  const auto outcome = sim::simulate(setup, sim::Checks::off).value();
  SCOPED_TRACE(describe(setup, outcome));
  EXPECT_FALSE(outcome.error && outcome.error->message.starts_with("deadlock"));

  // The final model is a convex combination of the local ones.
  const auto finals = read_models(setup, "model."), locals = read_models(setup, "model-");
  for (const std::vector<float>& model : finals) {
    EXPECT_EQ(model, finals.front());
    for (std::size_t i = 0; i < model.size(); ++i) {
      const auto [low, high] = std::ranges::minmax(locals, {}, [i](const auto& local) { return local[i]; });
      const float margin = 1e-5f * std::max({1.f, -low[i], high[i]});
      ASSERT_TRUE(low[i] - margin <= model[i] && model[i] <= high[i] + margin) << "element " << i;
    }
  }
  const bool succeeded = std::ranges::any_of(outcome.peers, &sim::PeerOutcome::succeeded);
  EXPECT_TRUE(!succeeded || !finals.empty()) << "a peer has exited with code 0, but there is no model";
  ++(succeeded ? tally->exported : tally->not_exported);

  const sim::FaultPlan& earlier = setup.faults;
  if (!earlier.crashes.empty() || !earlier.pauses.empty() || !earlier.late_starts.empty() ||
      !earlier.partitions.empty() || !earlier.broken_links.empty())
    return;
  // Without the model, a survivor must have saved the last step.
  const bool has_survivor = !std::ranges::all_of(outcome.peers, &sim::PeerOutcome::crashed);
  if (finals.empty() && outcome.error && has_survivor) {
    std::uint64_t saved = 0;
    for (const std::string& disk : setup.disks)
      for (const Manifest& manifest : checkpoints_on(disk)) saved = std::max(saved, manifest.step);
    EXPECT_GE(saved, setup.run.trainer.steps);
  }
  const bool tolerated = setup.run.membership.mode == MembershipMode::elastic &&
                         peers > 2 * setup.export_faults.size() &&
                         find_algorithm(setup.run.algorithm)->shape != Shape::star;
  if (tolerated && all_writable) {
    EXPECT_TRUE(succeeded && !outcome.error);
  }
}

void check_with_disks(Draw draw, const sim::SimulationSetup& setup, Tally* tally) {
  const test::TempDir directory;
  if (draw.chance(0.75)) return check_export(draw, setup, directory.path(), tally);
  check_foreign_disk(draw, setup, directory.path());
  ++tally->foreign;
}

void one(std::uint64_t seed, Tally* tally) {
  const auto setup = draw_setup(seed);
  if (!setup) return;
  if (!request().write.empty()) write(*setup, request().write);
  const auto outcome = sim::simulate(*setup, sim::Checks::on);
  ASSERT_TRUE(outcome) << "seed " << seed << ": " << outcome.error().message;
  expect_few_connections(*setup, *outcome);
  if (Draw disks(mix_seed(seed, 40)); disks.chance(0.25)) check_with_disks(disks, *setup, tally);
  ++tally->simulated;
  tally->resets += outcome->network.resets;
  ++tally->algorithms[setup->run.algorithm];
  const bool elastic = setup->run.membership.mode == MembershipMode::elastic;
  tally->elastic += elastic;
  tally->views += outcome->view;
  for (const sim::PeerOutcome& peer : outcome->peers) tally->returns += peer.incarnations - 1;
  if (lost_quorum(*setup, *outcome)) {
    ++tally->lost;
    return;
  }
  tally->grown += !setup->faults.late_starts.empty();
  tally->partitioned += std::ranges::any_of(setup->faults.partitions, &sim::PartitionFault::control);
  tally->rerouted += !setup->faults.broken_links.empty() && outcome->view > 0;
  tally->reformed += std::ranges::any_of(setup->faults.partitions, &sim::PartitionFault::isolated) &&
                     outcome->peers[0].incarnations > 1;
  EXPECT_TRUE(outcome->good()) << describe(*setup, *outcome);
  EXPECT_TRUE(std::isfinite(outcome->consensus_distance)) << describe(*setup, *outcome);
  if (setup->run.synchronization.mode == Synchronization::sync &&
      setup->run.synchronization.backup_workers == 0 && !elastic) {
    RunConfig unchunked = setup->run;
    unchunked.buffer_mib = 0;
    const auto baseline =
        sim::simulate({.run = unchunked, .seed = seed, .verify_replicas = setup->verify_replicas});
    ASSERT_TRUE(baseline);
    EXPECT_EQ(baseline->models_hash, outcome->models_hash) << "faults or chunking changed the models\n"
                                                           << describe(*setup, *outcome);
  }
  if (seed % 8 == 0) {
    const auto again = sim::simulate(*setup);
    ASSERT_TRUE(again);
    EXPECT_EQ(again->trace_hash, outcome->trace_hash) << "the simulation is not deterministic\n"
                                                      << describe(*setup, *outcome);
  }
}

TEST(Swarm, RandomRunsSatisfyInvariants) {
  Tally tally;
  for (std::uint64_t seed = request().first; seed < request().first + request().seeds; ++seed)
    one(seed, &tally);
  // Most seeds must give a valid run, and every algorithm must have run.
  EXPECT_GE(10 * tally.simulated, 9 * request().seeds);
  if (request().seeds >= 100) {
    for (const Algorithm& algorithm : algorithms())
      EXPECT_GT(tally.algorithms[std::string(algorithm.name)], 0) << algorithm.name;
    EXPECT_GT(tally.resets, request().seeds);
    EXPECT_GT(10 * tally.elastic, request().seeds);
    EXPECT_GT(tally.views, tally.elastic);
    EXPECT_GT(tally.returns, tally.elastic / 2);
    EXPECT_GT(std::min({tally.foreign, tally.exported, tally.not_exported}), 0u);
    EXPECT_GT(tally.grown, 0u);
    EXPECT_GT(std::min({tally.partitioned, tally.rerouted, tally.reformed}), 0u);
    EXPECT_LT(4 * tally.lost, tally.elastic);  // three peers lose their majority easily
  }
  fmt::print("{} runs had a foreign disk; after faults in the export, {} succeeded and {} failed\n",
             tally.foreign, tally.exported, tally.not_exported);
  fmt::print("{} links were reset\n", tally.resets);
  for (const auto& [name, times] : tally.algorithms) fmt::print("{}: {} runs\n", name, times);
  fmt::print("{} elastic runs had {} view changes and {} rejoins; {} lost their quorum\n", tally.elastic,
             tally.views, tally.returns, tally.lost);
  fmt::print("completed: {} with late starts, {} with a partition, {} with broken links, {} formed again\n",
             tally.grown, tally.partitioned, tally.rerouted, tally.reformed);
}

// Seeds that have found defects.
TEST(Swarm, Regressions) {
  Tally tally;
  for (const std::uint64_t seed : {247, 599, 619, 1182, 1192, 1255}) one(seed, &tally);
}

// The random runs are too small to tell O(log N) from O(N) clearly.
TEST(Swarm, LargeRunsKeepFewConnections) {
  using std::chrono::seconds;
  sim::PartitionFault outage{
      .from = milliseconds(50), .until = milliseconds(300), .control = true, .isolated = true};
  for (PeerId peer = 0; peer < 48; ++peer) outage.peers.push_back(peer);
  const std::map<std::string, sim::FaultPlan> plans = {
      {"the run forms again after an outage", {.partitions = {outage}}},
      {"a stall in start()", {.pauses = {{.peer = 0, .length = seconds(8)}}}},
      {"the proposer of a view crashes",
       {.crashes = {{.peer = 20, .at = milliseconds(50), .restart_after = milliseconds(100)},
                    {.peer = 0, .at = milliseconds(300), .restart_after = milliseconds(100)}}}},
      {"a link breaks and is restored", {.broken_links = {{20, 21, milliseconds(50), milliseconds(300)}}}},
      {"a minority is cut off and rejoins",
       {.partitions = {{.from = milliseconds(50),
                        .until = milliseconds(300),
                        .peers = {8, 9, 10, 11, 12, 13, 14, 15},
                        .control = true}}}}};
  for (const auto& [name, faults] : plans) {
    SCOPED_TRACE(name);
    sim::SimulationSetup setup{.faults = faults, .progress_bound = std::chrono::minutes(20)};
    setup.run.algorithm = "d-psgd";
    setup.run.topology = family_spec("ring", 48);
    setup.run.trainer.task = {.kind = "quadratic", .dimension = 4};
    setup.run.trainer.batch_size = 1;
    setup.run.trainer.steps = 60;
    setup.run.trainer.optimizer.learning_rate = 0.02;
    setup.network.compute = {.base = milliseconds(10)};
    if (faults.pauses.empty()) {
      setup.run.membership.mode = MembershipMode::elastic;
      setup.run.timeouts.heartbeat_interval = milliseconds(20);
      setup.run.timeouts.heartbeat = milliseconds(100);
    }
    const auto outcome = sim::simulate(setup, sim::Checks::on);
    ASSERT_TRUE(outcome) << outcome.error().message;
    EXPECT_TRUE(outcome->good()) << describe(setup, *outcome);
    if (faults.pauses.empty()) {
      EXPECT_GE(outcome->view, 2u);
    }
    expect_few_connections(setup, *outcome);
  }
}

}  // namespace
}  // namespace gossamer

int main(int argc, char** argv) {
  testing::InitGoogleTest(&argc, argv);
  auto& request = gossamer::request();
  for (int i = 1; i + 1 < argc; i += 2) {
    const std::string flag = argv[i];
    if (flag == "--seeds")
      request.seeds = std::strtoull(argv[i + 1], nullptr, 10);
    else if (flag == "--first")
      request.first = std::strtoull(argv[i + 1], nullptr, 10);
    else if (flag == "--write")
      request.write = argv[i + 1];
    else
      argc = 0;
  }
  if (argc % 2 == 0) {
    std::fprintf(stderr, "usage: swarm [--first SEED] [--seeds COUNT] [--write DIR]\n");
    return 2;
  }
  gossamer::CpuTimeListener::install();
  return RUN_ALL_TESTS();
}
