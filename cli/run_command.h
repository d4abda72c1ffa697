// What `gossamer run` and `gossamer peer` do between the command line and the peers.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/log.h"
#include "base/result.h"
#include "kernels/cuda/cuda.h"
#include "cli/command_line.h"
#include "base/environment.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/run_config.h"

namespace gossamer {

class DirectoryLock;
class LoopbackHub;
struct Host;

// `others`, and then --set, --peers and --transport, which change the run file and fill `overrides`.
std::vector<Argument> with_overrides(Overrides& overrides, std::vector<Argument> others);

struct RunArguments {
  std::string file;                  // may be empty if there is a command
  std::vector<std::string> command;  // of each peer; empty: the built-in training
  std::string hosts;                 // see parse_hosts(); empty: this machine
  Overrides overrides;
  std::string out;      // empty: out/<name>-<time>
  bool force = false;   // write into a folder that holds something
  bool resume = false;  // go on from the checkpoints in that folder
  bool quiet = false;
  bool verbose = false;
};

struct PeerArguments {
  std::string file;
  Overrides overrides;
  std::string rank;  // or the peer's name in the topology file
  std::string rendezvous;
  std::string out;      // empty: out/<name>-<job or time>, as rank 0 chooses it
  bool force = false;   // write into a folder that holds something
  bool resume = false;  // go on from the checkpoints in that folder
  bool quiet = false;
  bool verbose = false;
};

// What a peer is started with.
struct PeerProcess {
  LaunchInfo launch;      // among all processes
  RunConfig run;      // run.topology.peers * run.node_processes == place.peers
  std::string out;  // an existing folder; empty: rank 0 chooses it
  std::function<Result<>(const DirectoryLock&)> prepare_out;  // see TrainingSetup
  std::function<Result<std::string>()> choose_out;
  bool resume = false;
  LogLevel log = LogLevel::info;
  std::shared_ptr<LoopbackHub> hub;         // transport loopback: where the peers of this process meet
  const std::atomic<bool>* stop = nullptr;  // becomes true when this process is asked to end
  bool status_line = true;                  // rank 0 tells a person on standard output how far the run is
};

using PeerMain = std::function<Result<>(const PeerProcess&)>;

// Trains.  Returns when the run has ended for this peer; the recorder has then written the run's folder.
// Errors: peer_gone naming the peer that died, timed_out naming the peers that are missing, diverged,
// interrupted, ...
Result<> run_peer(const PeerProcess& process);

// The GPUs that this process sees, for trainer.device: cuda.  At least one, or an error with the remedy.
Result<std::vector<CudaDevice>> training_gpus();

// Both print errors to standard error and return the exit code of the command.
//
// run_command() starts a process for each peer (runtime/launcher/launch.h), and each calls `peer_main`.  Over the
// loopback transport, which joins the threads of one process, it calls `peer_main` on one thread per peer.
int run_command(const RunArguments& arguments, const PeerMain& peer_main);
int peer_command(const PeerArguments& arguments, const PeerMain& peer_main);

// What run_command() does if there is a command: starts it as the peers, which join the run by the GOSSAMER_*
// variables that they find.  Returns the exit code.
Result<int> start_command(RunArguments arguments, Environment environment, std::vector<Host> hosts);

// For people: how a run goes on that has ended with this code, as "`gossamer run out/x --resume` goes on
// after step 300".  Empty if it has no checkpoint, or if the same would happen again.
std::string resume_hint(std::string_view command, const std::string& out, int code);

// The cores that this process may use; 0 if the kernel does not say.
std::size_t usable_cores();

// The level that --quiet and --verbose ask for, else GOSSAMER_LOG (debug, info, warn, error, off), else info.
Result<LogLevel> log_level(bool quiet, bool verbose, const Environment& environment);

}  // namespace gossamer
