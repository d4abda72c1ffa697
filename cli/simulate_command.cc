// `gossamer simulate`: runs the built-in trainer, or only the averaging, on a modelled network.
#include <fmt/format.h>

#include <cstdio>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "cli/commands.h"
#include "cli/run_command.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"
#include "runtime/config/run_config.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/summary.h"
#include "runtime/monitoring/report/table.h"
#include "simulator/consensus.h"
#include "simulator/lockstep/lockstep.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

struct SimulateFlags {
  std::string run;  // a config or topology file
  std::string network;
  std::string faults;
  std::string out;
  Overrides overrides;
  std::optional<std::size_t> seed;
  bool force = false;
  bool json = false;
  bool consensus = false;
  std::size_t rounds = 20;
  std::size_t dimension = 1;
};

Result<int> simulate_consensus(const SimulateFlags& flags, const RunConfig& run) {
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run.topology));
  if (run.algorithm != "d-psgd" || run.compression.codec != CodecId::none || traffic(run, *topology).hops > 1)
    fmt::print(stderr,
               "gossamer: --consensus averages once per round without compression, and ignores the config's "
               "algorithm ({}), codec ({}) and hops; simulate a training run to compare those\n",
               run.algorithm, name(run.compression.codec));
  const SteadyClock clock;
  const Time begin = clock.now();
  GOSSAMER_TRY_ASSIGN(const auto outcome, sim::run_consensus({.topology = topology.get(),
                                                              .dimension = flags.dimension,
                                                              .rounds = flags.rounds,
                                                              .seed = run.seeds.network}));
  const double elapsed = seconds(clock.now() - begin);
  if (flags.json) {
    const nlohmann::ordered_json top = {
        {"topology", topology->name()},     {"peers", topology->peer_count()}, {"dimension", flags.dimension},
        {"rounds", flags.rounds},           {"seed", run.seeds.network},       {"distance", outcome.distance},
        {"mean_drift", outcome.mean_drift}, {"payloads", outcome.payloads},    {"real_seconds", elapsed}};
    fmt::print("{}\n", top.dump(2));
    return 0;
  }
  std::vector<std::vector<std::string>> rows;
  for (std::size_t round = 0; round < outcome.distance.size(); ++round)
    rows.push_back({std::to_string(round), fmt::format("{:.6g}", outcome.distance[round])});
  fmt::print(
      "{}\n{} of {} peers, dimension {}: mean drift {:.3g}; {} payloads; {:.3g} s of wall-clock time\n",
      text_table({"after round", "consensus distance"}, rows), topology->name(), topology->peer_count(),
      flags.dimension, outcome.mean_drift, outcome.payloads, elapsed);
  return 0;
}

Result<int> simulate_training(const SimulateFlags& flags, const RunConfig& run) {
  sim::SimulationSetup setup{.run = run, .seed = run.seeds.network, .out = flags.out, .curve_points = 0};
  if (!flags.network.empty()) {
    GOSSAMER_TRY_ASSIGN(setup.network, sim::load_network(flags.network));
  }
  if (!flags.faults.empty()) {
    GOSSAMER_TRY_ASSIGN(setup.faults, sim::load_faults(flags.faults));
  }
  if (!flags.out.empty()) {
    GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(flags.out));
    GOSSAMER_TRY(prepare_directory(lock, run, false, flags.force));
  }
  fmt::print(stderr, "gossamer: {}\n", sim::describe_fastest_way(setup));
  GOSSAMER_TRY_ASSIGN(const auto outcome, sim::simulate_fastest_way(setup));
  if (!flags.out.empty()) fmt::print(stderr, "gossamer: results in {}\n", flags.out);
  const auto steps = std::ranges::max(outcome.peers, {}, &sim::PeerOutcome::steps).steps;
  const auto rounds = std::ranges::max(outcome.peers, {}, &sim::PeerOutcome::rounds).rounds;
  if (const auto warning = unused_gossip_warning(run, steps, rounds))
    fmt::print(stderr, "gossamer: {}\n", *warning);
  const std::vector<std::pair<std::string, RunSummary>> runs = {{run.name, outcome.summary}};
  fmt::print("{}", flags.json ? to_json(runs) : comparison_text(runs));
  if (outcome.error) return Failure(*outcome.error);
  return 0;
}

Result<int> simulate(const SimulateFlags& flags) {
  const std::pair<const char*, bool> training_flags[] = {{"--network", !flags.network.empty()},
                                                         {"--faults", !flags.faults.empty()},
                                                         {"--out", !flags.out.empty()}};
  for (const auto& [flag, given] : training_flags)
    if (given && flags.consensus)
      return fail(Errc::invalid_argument,
                  fmt::format("{} applies only to training, not to --consensus; remove it", flag));
  Overrides overrides = flags.overrides;
  if (flags.seed) overrides.sets.emplace_back("seed", std::to_string(*flags.seed));
  std::string file = flags.run;
  GOSSAMER_TRY(recognize_topology_file(&file, &overrides));
  GOSSAMER_TRY_ASSIGN(const RunConfig run, load_trainer_config(file, overrides));
  warn_about_unused_keys(run);
  if (flags.consensus) return simulate_consensus(flags, run);
  return simulate_training(flags, run);
}

}  // namespace

Command simulate_command() {
  const auto flags = std::make_shared<SimulateFlags>();
  flags->overrides.simulated = true;
  return {.name = "simulate",
          .help = "Simulate a run in virtual time, over a modelled network",
          .arguments = with_overrides(
              flags->overrides,
              {{"CONFIG", &flags->run, "Config file or topology file"},
               {"--network", &flags->network,
                "Network model: latency, bandwidth, compute times, stragglers, clocks (YAML)", "FILE"},
               {"--faults", &flags->faults,
                "Faults to inject: loss, duplicates, reordering, partitions, pauses, crashes (YAML)", "FILE"},
               {"--seed", &flags->seed, "Seed for training, network and faults; same as --set seed=S", "S"},
               {"--out", &flags->out, "Write an output directory like that of `gossamer run`", "DIR"},
               {.name = "--force",
                .value = &flags->force,
                .help = "Allow a non-empty output directory",
                .needs = "--out"},
               {"--json", &flags->json, "Print the summary as JSON instead of a table"},
               {"--consensus", &flags->consensus,
                "Simulate only averaging on the config's topology; scales to a million peers"},
               {.name = "--rounds",
                .value = &flags->rounds,
                .help = "With --consensus: number of rounds; default 20",
                .type = "N",
                .max = 1'000'000,
                .needs = "--consensus"},
               {.name = "--dimension",
                .value = &flags->dimension,
                .help = "With --consensus: vector size per peer; default 1",
                .type = "N",
                .min = 1,
                .needs = "--consensus"}}),
          .run = [flags] {
            const auto done = simulate(*flags);
            return done ? *done : reject("gossamer simulate", done.error());
          }};
}

}  // namespace gossamer
