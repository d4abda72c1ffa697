// `gossamer-tools`: the commands that training does not need. A separate executable keeps the minimal build
// fast.
#include "cli/bench_command.h"
#include "cli/command_line.h"
#include "cli/commands.h"

int main(int argc, char** argv) {
  using namespace gossamer;
  const Command bench{.name = "bench",
                      .help = "Benchmark kernels, transports and model exchange",
                      .commands = {kernels_command(), transport_command(), exchange_command()}};
  return run_program({.name = "gossamer",
                      .help = "Simulator, sweeps and benchmarks",
                      .commands = {simulate_command(), sweep_command(), bench}},
                     argc, argv);
}
