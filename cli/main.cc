// The `gossamer` command.
#include <fmt/format.h>

#include <cstdio>
#include <memory>
#include <utility>

#include "cli/command_line.h"
#include "cli/commands.h"
#include "cli/doctor.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/launch_request.h"
#include "cli/run_command.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/config/option_list.h"
#include "base/version.h"

namespace gossamer {
namespace {

Command run() {
  const auto flags = std::make_shared<RunArguments>();
  return {.name = "run",
          .help = "Start all peers of a run, here or on --hosts: the built-in training, or any command",
          .arguments = with_overrides(
              flags->overrides,
              {{"FILE", &flags->file, "The run file; a command can do without"},
               {"--hosts", &flags->hosts, "Start the peers on these hosts by ssh, as many as the numbers say",
                "N1:4,N2:4|FILE"},
               {"--out", &flags->out, "Output folder; default out/<name>-<time>", "DIR"},
               {"--force", &flags->force, "Write into an output folder that is not empty"},
               {"--resume", &flags->resume,
                "Go on from the newest checkpoint in the output folder, if there is one"},
               {"--quiet", &flags->quiet, "Only warnings and errors, no status line"},
               {"--verbose", &flags->verbose, "Also what helps to find a problem"}}),
          .run = [flags] { return run_command(*flags, run_peer); },
          .footer = "What follows -- is the command of each peer: gossamer run --peers 4 -- python train.py",
          .rest = &flags->command};
}

Command peer() {
  const auto flags = std::make_shared<PeerArguments>();
  return {.name = "peer",
          .help = "Be one peer of a run; srun, mpirun and torchrun are understood",
          .arguments = with_overrides(
              flags->overrides,
              {{"FILE", &flags->file, "The run file", "", true},
               {"--rank", &flags->rank, "Which peer this is, from 0, or its name in the topology file", "N"},
               {"--rendezvous", &flags->rendezvous, "Where rank 0 listens and all others call", "HOST:PORT"},
               {"--out", &flags->out, "Output folder; default out/<name>-<job or time>", "DIR"},
               {"--force", &flags->force, "Write into an output folder that is not empty"},
               {"--resume", &flags->resume,
                "Go on from the newest checkpoint in the output folder, if there is one"},
               {"--quiet", &flags->quiet, "Only warnings and errors, no status line"},
               {"--verbose", &flags->verbose, "Also what helps to find a problem"}}),
          .run = [flags] { return peer_command(*flags, run_peer); }};
}

Command doctor() {
  struct Flags {
    bool json = false;
    std::string hosts;
    std::vector<std::pair<std::string, std::string>> sets;
  };
  const auto flags = std::make_shared<Flags>();
  return {
      .name = "doctor",
      .help = "What this build and this machine have for a run, and what is missing",
      .arguments = {{"--hosts", &flags->hosts, "Whether a run could start on these hosts", "N1,N2|FILE"},
                    {.name = "--set",
                     .value = &flags->sets,
                     .help = "A setting of that run, as transport.interface=eth1",
                     .type = "KEY=VALUE",
                     .needs = "--hosts"},
                    {.name = "--json", .value = &flags->json, .help = "For programs", .excludes = "--hosts"}},
      .run = [flags] {
        if (!flags->hosts.empty()) return examine_hosts(flags->hosts, flags->sets);
        const Diagnosis diagnosis = diagnose();
        fmt::print("{}", flags->json ? to_json(diagnosis) : to_text(diagnosis));
        return diagnosis.ready ? 0 : exit_code(Errc::unsupported);
      }};
}

Command keys() {
  return {.name = "keys", .help = "The presets of the algorithms, and every key of run files", .run = [] {
            fmt::print("{}", options_as_markdown());
            return 0;
          }};
}

[[gnu::section(".preinit_array"), gnu::used]] void (*const first)() = record_initial_sighup;

}  // namespace
}  // namespace gossamer

int main(int argc, char** argv) {
  using namespace gossamer;
  const std::string tools = "gossamer-tools";  // bench/tools_main.cc
  return run_program(
      {.name = "gossamer",
       .help = "Decentralized gossip-based training",
       .commands =
           {run(),
            peer(),
            watch_command(),
            topology_command(),
            report_command(),
            algorithms_command(),
            keys(),
            doctor(),
            {.name = "simulate", .help = "Run all peers in virtual time on one thread", .program = tools},
            {.name = "sweep", .help = "Run a grid of settings and seeds, and compare", .program = tools},
            {.name = "host", .help = "", .run = host_command},
            {.name = "bench", .help = "How fast the parts are on this machine", .program = tools}},
       .version = fmt::format("gossamer {}", gossamer_version())},
      argc, argv);
}
