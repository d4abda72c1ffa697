// Implementation of `gossamer run` and `gossamer peer`.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/environment.h"
#include "base/log.h"
#include "base/result.h"
#include "cli/command_line.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/run_config.h"
#include "trainer/peer_process.h"

namespace gossamer {

// Appends --topology, --set, --peers and --transport, which store into `overrides`, to `others`.
std::vector<Argument> with_overrides(Overrides& overrides, std::vector<Argument> others);

// If the positional argument `file` is a topology file (see is_topology_file()), moves it to
// `overrides->topology`. Fails if it is invalid, or if --topology is given as well.
Result<> recognize_topology_file(std::string* file, Overrides* overrides);

// Loads the config of the built-in trainer. With only a topology file, it trains the quadratic task, which
// needs no data.
Result<RunConfig> load_trainer_config(const std::string& file, const Overrides& overrides);

// Prints `run.unused_warning`, if any.
void warn_about_unused_keys(const RunConfig& run);

struct RunArguments {
  std::string file;                  // config or topology file; optional
  std::vector<std::string> command;  // empty selects the built-in trainer
  std::string hosts;                 // see parse_hosts(); default: the topology's, or this machine
  Overrides overrides;
  std::string out;      // defaults to out/<name>-<time>
  bool force = false;   // allow a non-empty output directory
  bool resume = false;  // resume from the checkpoints in `out`
  bool quiet = false;
  bool verbose = false;
  std::string invite;                          // the addresses at which other machines join; see cli/site.h
  std::string join;                            // a file with an invitation
  std::vector<std::string> allowed_variables;  // see cli/topology_variables.h
  bool allow_unencrypted = false;              // lets an invited job use UCX or libfabric
  std::optional<std::size_t> node_size;        // the number of processes that form each peer
};

struct PeerArguments {
  std::string file;
  Overrides overrides;
  std::string rank;  // a number, or a peer name from the topology file
  std::string rendezvous;
  std::string out;      // if empty, rank 0 chooses out/<name>-<job or time>
  bool force = false;   // allow a non-empty output directory
  bool resume = false;  // resume from the checkpoints in `out`
  bool quiet = false;
  bool verbose = false;
};

using PeerMain = std::function<Result<>(const PeerProcess&)>;

// Both functions print errors to stderr and return the exit code.
//
// run_command() starts one process per peer. For the built-in trainer, each of them executes this program's
// `peer` command, and peer_command() then calls `peer_main`.
int run_command(const RunArguments& arguments);
int peer_command(const PeerArguments& arguments, const PeerMain& peer_main);

// The two commands above, with their flags.
Command run_subcommand();
Command peer_subcommand(PeerMain peer_main);

// Returns a line that tells the user how to resume after exit code `code`. Returns "" if there is no
// checkpoint, or if resuming would hit the same error.
std::string resume_hint(std::string_view command, const std::string& out, int code);

// Returns the level selected by --quiet or --verbose, else by GOSSAMER_LOG, else info.
Result<LogLevel> log_level(bool quiet, bool verbose, const Environment& environment);

}  // namespace gossamer
