// Starts the processes of `gossamer run`, on this machine or over ssh, and waits for them.
//
// Every run is a command that is started once per peer: the user's program, or `gossamer peer` for the
// built-in trainer. Call place_peers() first, so that an unreachable host is reported before anything is
// written, and then start_command().
#pragma once

#include <string>
#include <vector>

#include "base/environment.h"
#include "base/result.h"
#include "cli/hosts.h"
#include "cli/run_command.h"

namespace gossamer {

// Where the peers of a run are started, and where they meet.
struct PeerPlacement {
  std::vector<Host> hosts;  // empty if all peers run on this machine
  RendezvousPoint rendezvous;
  std::vector<Environment> variables;  // see variables_of_processes()
};

// Divides the peers among `hosts`, or among those of the topology, and probes them. Warns if any of `files`
// differs between the hosts. With a `node_size`, each peer is a node of that many processes.
Result<PeerPlacement> place_peers(const RunConfig& run, const Environment& environment,
                                  std::vector<Host> hosts, std::vector<std::string> files = {},
                                  std::optional<std::size_t> node_size = {});

// Starts the program and the arguments in `command` for each peer, and supervises the processes as the
// membership settings of `run` demand. Prints the cause of a failure, and returns the exit code of the job.
Result<int> start_command(LaunchOptions command, const RunConfig& run, const PeerPlacement& placement,
                          const Environment& environment);

// Implements `gossamer run [FILE] -- COMMAND`, and returns the exit code. The peers get their rank and
// settings from environment variables.
Result<int> run_user_program(RunArguments arguments, Environment environment, std::vector<Host> hosts);

}  // namespace gossamer
