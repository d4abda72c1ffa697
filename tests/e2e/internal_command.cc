// `gossamer run` for tests of the options that have no config key. Variables enable them, because the peers
// inherit those.
#include <cstdlib>

#include "cli/run_command.h"

int main(int argc, char** argv) {
  using namespace gossamer;
  const PeerMain peer_main = [](PeerProcess process) {
    process.run.mixing.verify_replicas = std::getenv("internal_verify_replicas") != nullptr;
    process.run.transport.checksum = std::getenv("internal_checksum") != nullptr;
    process.run.transport.zero_copy = std::getenv("internal_no_zero_copy") == nullptr;
    return run_peer(process);
  };
  return run_program(
      {.name = "gossamer", .help = "", .commands = {run_subcommand(), peer_subcommand(peer_main)}}, argc,
      argv);
}
