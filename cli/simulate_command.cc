#include <fmt/format.h>

#include <algorithm>
#include <cstdio>
#include <memory>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/file.h"
#include "base/text.h"
#include "cli/commands.h"
#include "cli/run_command.h"
#include "monitoring/collector/output_dir.h"
#include "monitoring/report/table.h"
#include "runtime/config/run_config.h"
#include "runtime/launcher/exit_code.h"
#include "simulator/consensus.h"
#include "simulator/simulation.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeersShown = 16;

struct Flags {
  std::string run, network, faults, out;
  Overrides overrides;
  std::optional<std::size_t> seed;
  bool force = false;
  bool json = false;
  bool no_checks = false;
  bool consensus = false;
  std::size_t rounds = 20;
  std::size_t dimension = 1;
};

// Returns the command line that reproduces this simulation.
std::string replay(const Flags& flags) {
  std::string text = "gossamer simulate " + flags.run;
  if (!flags.overrides.topology.empty()) text += " --topology " + flags.overrides.topology;
  if (!flags.network.empty()) text += " --network " + flags.network;
  if (!flags.faults.empty()) text += " --faults " + flags.faults;
  for (const auto& [key, value] : flags.overrides.sets) text += fmt::format(" --set '{}={}'", key, value);
  if (flags.overrides.peers) text += fmt::format(" --peers {}", *flags.overrides.peers);
  if (flags.seed) text += fmt::format(" --seed {}", *flags.seed);
  return text;
}

std::string hex(std::uint64_t hash) { return fmt::format("{:016x}", hash); }

// Non-finite numbers are written as null.
std::string to_json(const Flags& flags, const RunConfig& run, const sim::SimulationOutcome& outcome) {
  const sim::NetworkCounts& network = outcome.network;
  auto curve = nlohmann::ordered_json::array(), per_peer = curve, violations = curve;
  for (const sim::CurvePoint& point : outcome.curve)
    curve.push_back({{"step", point.step},
                     {"seconds", point.seconds},
                     {"loss", point.loss},
                     {"accuracy", point.accuracy},
                     {"local_accuracy", point.local_accuracy},
                     {"bytes_per_peer", point.bytes_per_peer},
                     {"consensus_distance", point.consensus_distance}});
  for (const sim::PeerOutcome& peer : outcome.peers) {
    per_peer.push_back({{"steps", peer.steps},
                        {"rounds", peer.rounds},
                        {"finished_s", peer.finished_s},
                        {"compute_s", peer.compute_s},
                        {"wait_s", peer.wait_s},
                        {"loss", peer.loss},
                        {"accuracy", peer.accuracy},
                        {"bytes_sent", peer.bytes_sent},
                        {"bytes_received", peer.bytes_received},
                        {"memory_most", peer.peak_memory},
                        {"crashed", peer.crashed},
                        {"lives", peer.incarnations},
                        {"cut_short", peer.cut_short},
                        {"dropped", peer.dropped}});
    if (peer.error) per_peer.back()["error"] = peer.error->message;
  }
  for (const sim::Violation& violation : outcome.violations)
    violations.push_back({{"checker", violation.checker},
                          {"peer", violation.peer},
                          {"round", violation.round},
                          {"seconds", violation.seconds},
                          {"what", violation.what}});
  nlohmann::ordered_json top = {{"algorithm", run.algorithm},
                                {"peers", outcome.peers.size()},
                                {"seed", run.seeds.network},
                                {"good", outcome.good()},
                                {"virtual_seconds", outcome.seconds},
                                {"seconds_per_round", outcome.seconds_per_round},
                                {"loss", outcome.loss},
                                {"accuracy", outcome.accuracy},
                                {"consensus_distance", outcome.consensus_distance},
                                {"view", outcome.view},
                                {"events", outcome.events},
                                {"trace", hex(outcome.trace_hash)},
                                {"models", hex(outcome.models_hash)},
                                {"network",
                                 {{"puts", network.puts},
                                  {"notices", network.notifications},
                                  {"lost", network.lost},
                                  {"duplicated", network.duplicated},
                                  {"reordered", network.reordered},
                                  {"rejected", network.rejected},
                                  {"broken", network.broken}}},
                                {"curve", curve},
                                {"per_peer", per_peer},
                                {"violations_found", outcome.violations_found},
                                {"violations", violations}};
  if (outcome.error) top["error"] = outcome.error->message;
  if (!outcome.good()) top["replay"] = replay(flags);
  return top.dump(2) + "\n";
}

std::string to_text(const Flags& flags, const RunConfig& run, const sim::SimulationOutcome& outcome) {
  double sent = 0;
  for (const sim::PeerOutcome& peer : outcome.peers)
    sent += static_cast<double>(peer.bytes_sent) / static_cast<double>(outcome.peers.size());
  std::string text = fmt::format(
      "{} with {} peers, seed {}: {:.6g} s of virtual time, {:.4g} s per round, {:.0f} bytes sent per peer\n"
      "averaged model: loss {:.6g}, accuracy {:.4g}; consensus distance {:.4g}\n"
      "network: {} puts, {} notifications; {} lost, {} duplicated, {} reordered, {} rejected\n"
      "{} events, trace {}, models {}\n\n",
      run.algorithm, outcome.peers.size(), run.seeds.network, outcome.seconds, outcome.seconds_per_round,
      sent, outcome.loss, outcome.accuracy, outcome.consensus_distance, outcome.network.puts,
      outcome.network.notifications, outcome.network.lost, outcome.network.duplicated,
      outcome.network.reordered, outcome.network.rejected, outcome.events, hex(outcome.trace_hash),
      hex(outcome.models_hash));
  if (outcome.view > 0) {
    const auto alive = std::count_if(outcome.peers.begin(), outcome.peers.end(),
                                     [](const auto& peer) { return !peer.crashed && !peer.error; });
    text += fmt::format("{} membership changes; {} of {} peers alive at the end\n\n", outcome.view, alive,
                        outcome.peers.size());
  }
  std::vector<std::vector<std::string>> rows;
  for (const sim::CurvePoint& point : outcome.curve)
    rows.push_back({std::to_string(point.step), fmt::format("{:.6g}", point.seconds),
                    fmt::format("{:.6g}", point.loss), format_percent(point.accuracy),
                    fmt::format("{:.4g}", point.consensus_distance), format_bytes(point.bytes_per_peer)});
  if (!rows.empty())
    text +=
        text_table({"step", "seconds", "training loss", "accuracy", "consensus distance", "bytes per peer"},
                   rows) +
        "\n";
  if (outcome.curve.size() > 2)
    if (const std::string warning = divergence_warning(outcome.curve[1].loss, outcome.curve.back().loss);
        !warning.empty())
      text += "warning: " + warning + "\n\n";
  rows.clear();
  for (std::size_t id = 0; id < outcome.peers.size() && id < kPeersShown; ++id) {
    const sim::PeerOutcome& peer = outcome.peers[id];
    const double steps_per_second =
        peer.finished_s > 0 ? static_cast<double>(peer.steps) / peer.finished_s : 0;
    rows.push_back({std::to_string(id), std::to_string(peer.steps), std::to_string(peer.rounds),
                    fmt::format("{:.4g}", steps_per_second), fmt::format("{:.4g}", peer.compute_s),
                    fmt::format("{:.4g}", peer.wait_s), fmt::format("{}", peer.bytes_sent),
                    fmt::format("{:.6g}", peer.loss), fmt::format("{:.4g}", peer.accuracy)});
  }
  text += text_table(
      {"peer", "steps", "rounds", "steps/s", "compute s", "wait s", "bytes sent", "loss", "accuracy"}, rows);
  if (outcome.peers.size() > kPeersShown)
    text += fmt::format("and {} more; --json shows all\n", outcome.peers.size() - kPeersShown);
  for (std::size_t id = 0; id < outcome.peers.size(); ++id)
    if (outcome.peers[id].error)
      text += fmt::format("peer {} failed after {:.6g} s: {}\n", id, outcome.peers[id].finished_s,
                          outcome.peers[id].error->message);
  for (const sim::Violation& violation : outcome.violations)
    text += fmt::format("VIOLATION of {} at peer {}, round {}, {:.6g} s: {}\n", violation.checker,
                        violation.peer, violation.round, violation.seconds, violation.what);
  if (outcome.violations_found > outcome.violations.size())
    text += fmt::format("and {} more violations\n", outcome.violations_found - outcome.violations.size());
  if (!outcome.good()) text += "replay: " + replay(flags) + "\n";
  return text;
}

Result<int> consensus(const Flags& flags, const RunConfig& run) {
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run.topology));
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

Result<int> simulate(const Flags& flags) {
  const std::pair<const char*, bool> training_flags[] = {{"--network", !flags.network.empty()},
                                                         {"--faults", !flags.faults.empty()},
                                                         {"--out", !flags.out.empty()},
                                                         {"--no-checks", flags.no_checks}};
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
  if (flags.consensus) return consensus(flags, run);
  sim::SimulationSetup setup{
      .run = run, .seed = run.seeds.network, .check = !flags.no_checks, .out = flags.out};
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
  GOSSAMER_TRY_ASSIGN(const auto outcome, sim::simulate(setup));
  if (!flags.out.empty()) fmt::print(stderr, "gossamer: results in {}\n", flags.out);
  fmt::print("{}", flags.json ? to_json(flags, run, outcome) : to_text(flags, run, outcome));
  if (outcome.error) return exit_code(outcome.error->code);
  return outcome.good() ? 0 : exit_code(Errc::internal);
}

}  // namespace

Command simulate_command() {
  const auto flags = std::make_shared<Flags>();
  flags->overrides.simulated = true;
  return {.name = "simulate",
          .help = "Simulate a run in virtual time, on one thread, over a modelled network",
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
               {"--json", &flags->json, "Print everything as JSON"},
               {"--no-checks", &flags->no_checks, "Skip the invariant checks to save time and memory"},
               {"--consensus", &flags->consensus,
                "Simulate only averaging on the config's topology; scales to a million peers"},
               {.name = "--rounds",
                .value = &flags->rounds,
                .help = "With --consensus: number of rounds; default 20",
                .type = "N",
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
