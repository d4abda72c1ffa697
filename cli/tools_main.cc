// `gossamer-tools`: the commands of `gossamer` that a first run does not need. They are a program of their
// own, so that the first build is quick.
#include "cli/bench_command.h"
#include "cli/command_line.h"
#include "cli/commands.h"

int main(int argc, char** argv) {
  using namespace gossamer;
  const Command bench{.name = "bench",
                      .help = "How fast the parts are on this machine",
                      .commands = {kernels_command(), transport_command(), exchange_command()}};
  return run_program({.name = "gossamer",
                      .help = "The simulator and the benchmarks",
                      .commands = {simulate_command(), sweep_command(), bench}},
                     argc, argv);
}
