// The `gossamer` command.
#include <fmt/format.h>

#include <cstdio>

#include "base/version.h"
#include "cli/command_line.h"
#include "cli/commands.h"
#include "cli/run_command.h"
#include "runtime/config/option_list.h"

namespace gossamer {
namespace {

Command keys_command() {
  return {.name = "keys", .help = "List all config keys", .run = [] {
            for (const KeyGroup group : {KeyGroup::general, KeyGroup::algorithms, KeyGroup::trainer})
              fmt::print("{}\n", options_as_markdown(group));
            return 0;
          }};
}

// The Python package's console script handles this command (python/gossamer/__main__.py).
Command sweep_command() {
  return {.name = "sweep",
          .help = "Run a grid of settings and seeds, and compare the results",
          .unavailable =
              "this command is part of the Python package; install it with tools/build, "
              "then run `python -m gossamer sweep`"};
}

}  // namespace
}  // namespace gossamer

int main(int argc, char** argv) {
  using namespace gossamer;
  return run_program({.name = "gossamer",
                      .help = "Decentralized gossip-based training",
                      .commands = {run_subcommand(),
                                   peer_subcommand(run_peer),
                                   watch_command(),
                                   stop_command(),
                                   topology_command(),
                                   report_command(),
                                   algorithms_command(),
                                   keys_command(),
                                   doctor_command(),
                                   simulate_command(),
                                   sweep_command(),
                                   {.name = "host", .help = "", .run = host_command}},
                      .version = fmt::format("gossamer {}", gossamer_version())},
                     argc, argv);
}
