// Starts the peers of a run as child processes and supervises them until all have exited.
//
// - If the launcher dies, the kernel kills its children, and the process groups of user programs.
// - SIGINT, SIGTERM and SIGHUP stop the job. Built-in peers get SIGTERM. User programs get the same signal,
//   except that SIGINT becomes SIGTERM once they have begun to join a run, so that they save. Children are
//   killed after `stop_timeout`, or immediately on a second signal.
// - A shell script would die of the signal, and take its peers with it. It gets the signal after they exit.
// - If a child fails, the others are stopped in the same way. If that child only reacted to another's
//   failure, the stop is delayed by a few seconds, so that the root cause can still be reported.
// - A child that is killed after the last step does not fail the job if all others succeed, because they then
//   have the final model on disk.
// - In an elastic run, a failed child is restarted unless its exit code is fatal: invalid input, version
//   mismatch, divergence or too few peers. Once one child succeeds, none is restarted. Built-in peers then
//   have two seconds to exit, and user programs run to completion.
// - A child that has stopped on request is restarted only if another one is still in the run. Otherwise the
//   job has stopped, and so do the children that were on their way back.
// - An elastic run succeeds although children were killed or cut off. It fails, once the others have ended,
//   if the last attempt of a user program has crashed or exited with an error of its own.
// - A job that has stopped or finished does not wait for a child that is still in its dry run.
// - The job survives the reader of its output. The caller ignores SIGPIPE from then on, and copies a user
//   program's stdout if that is a pipe.
// - When a child exits, the rest of its process group is killed.
//
// Rank 0 inherits stdout. All other output is forwarded line by line to stderr, with a prefix such as
// "[peer 3] " unless the line already has one. If both are the same file or pipe, a user program's stdout is
// forwarded by lines too, without a prefix. See peer_environment.h for the children's environment.
//
// In a multi-host run (cli/hosts.h), each child is the connection to a remote launcher.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/environment.h"
#include "base/peer_names.h"
#include "base/result.h"

namespace gossamer {

// A remote launcher, reached through a program such as ssh. It reads `request` from stdin, followed by one
// byte per forwarded signal. Zero bytes are heartbeats.
struct HostLink {
  std::string name;
  std::string request;
};

// A remote launcher exits with the code of the first failed peer, or with kSignalCode plus the signal that
// killed it. Its last line is kReportMark followed by the failure message. It acknowledges each signal or
// heartbeat with a line that contains only kReportMark. A line that starts with two marks carries a
// RemoteLauncherStatus (launcher.proto).
inline constexpr int kSignalCode = 128;
inline constexpr char kReportMark = '\x1e';
// How much longer than its own stop timeout a remote launcher has to kill its peers and report.
inline constexpr Duration kRemoteStopMargin = std::chrono::seconds(5);

// The job-wide values behind torchrun's environment variables (see peer_environment.h).
struct TorchrunJob {
  std::size_t world_size = 0;
  std::size_t node_rank = 0;
  std::size_t num_nodes = 1;
  std::string master_addr = {};  // host of rank 0
  std::uint16_t master_port = 0;

  bool enabled() const { return world_size > 0; }
};

struct LaunchOptions {
  std::string executable = "/proc/self/exe";  // PATH is not searched
  std::string name = "gossamer";              // argv[0]
  bool user_program = false;                  // if set, only secondary-failure exit codes are interpreted
  std::vector<std::vector<std::string>> arguments;  // per child, without argv[0]
  std::vector<std::string> environment;             // "NAME=value"; nothing is inherited
  std::vector<Environment> own_variables;           // per child, or empty; they override `environment`
  // The next four fields apply until a user program reports its own (restart_policy.h).
  Duration stop_timeout = std::chrono::seconds(30);  // see TimeoutOptions
  bool elastic = false;
  std::uint32_t restarts = 0;  // elastic: maximum restarts per child
  Duration restart_after = std::chrono::seconds(1);
  bool independent = false;         // a child's exit does not affect the others
  std::optional<Duration> timeout;  // stop the children after this time
  int error_descriptor = 2;         // receives the children's output
  std::vector<std::size_t> ranks;   // per child; defaults to 0, 1, ...
  PeerNames peer_names;             // of all ranks in the run
  std::vector<HostLink> hosts;      // one per child; empty if the children are peers
  std::string host;                 // this host's name in messages; empty in single-host runs
  int parent_fd = -1;               // remote launcher: receives the HostLink's signals
  TorchrunJob torchrun;
  // The only child is this machine's peer, and other launchers start the others. It has stdout.
  bool whole_machine = false;

  std::size_t rank_of(std::size_t child) const { return ranks.empty() ? child : ranks[child]; }
};

struct ExitStatus {
  int code = 0;         // valid if `signal` is 0
  int signal = 0;       // terminating signal
  bool killed = false;  // by the launcher
  // After any other SIGKILL: the number of OOM kills on this machine since the launcher started.
  std::uint64_t oom_kills = 0;
  std::string last_line;       // last line of the child's output
  std::uint32_t restarts = 0;  // the other fields describe the last attempt

  bool succeeded() const { return code == 0 && signal == 0; }
};

struct LaunchReport {
  std::vector<ExitStatus> statuses;
  // The first child that failed. Root causes take precedence over secondary failures (peer lost, evicted
  // or aborted). Empty if the run succeeded, even if an elastic run lost peers.
  std::optional<std::size_t> failed;
  int exit_code = 0;      // the launcher's exit code
  std::string message;    // which peer failed and why; empty if all succeeded
  bool stranded = false;  // the child in `failed` has reported PeerState::stranded, and no signal has arrived
  bool has_entered = false;  // that child has reported PeerState::member
};

// Blocks until all children have exited. The kernel kills them if the calling thread exits. Fails with io or
// unsupported if a child cannot be started, after killing the others.
Result<LaunchReport> launch(const LaunchOptions& options, const Clock& clock);

}  // namespace gossamer
