// Starts the peers of a run as processes of this machine and waits until all have ended.
//
//   - If the launcher dies, the kernel kills the children, so none outlives it.
//   - SIGINT, SIGTERM and SIGHUP are passed on: to foreign programs as they are, else as SIGTERM.  Children
//     that have not ended after `stop_deadline` are killed, and a second signal kills at once.
//   - If a child fails, the launcher stops the others in the same way.  A peer that failed may need longer to
//     end than those that heard of it: if one of these ends first, the others have some seconds.
//   - In an elastic run a child that was killed is started again, unless its exit code says that the run
//     cannot go on: bad input, another version, divergence, or too few peers left.  When one child has ended
//     well, the others have two seconds to end.
//   - Processes that a child leaves behind in its process group are killed with it.
//
// Each child finds its number in GOSSAMER_RANK, and that among the children of this launcher in
// GOSSAMER_LOCAL_RANK.  Child 0's standard output is the launcher's own.  All other output goes line by line
// to the launcher's standard error, with "[peer 3] " before each line that does not name its peer.
//
// If the peers are on several hosts (hosts.h), each child is the connection to a launcher there.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

// A launcher on another host, which this one reaches by a program such as ssh.  It reads `order` from its
// standard input, and then a byte for each signal.  Zeros in between say that this launcher is alive.
struct HostLink {
  std::string name;
  std::string order;
};

// How a launcher on another host ends: with the exit code of the peer that failed first, or this plus the
// number of the signal that killed that peer.  Its last line is this character and the message.  The
// character alone answers a byte, so a host that does not answer is known.
inline constexpr int kSignalCode = 128;
inline constexpr char kReportMark = '\x1e';

// The job-wide values behind torchrun's environment variables (see peer_environment.h).
struct TorchrunJob {
  std::size_t world_size = 0;
  std::size_t node_rank = 0, num_nodes = 1;
  std::string master_addr = {};  // host of rank 0
  std::uint16_t master_port = 0;

  bool enabled() const { return world_size > 0; }
};

struct LaunchOptions {
  std::string executable = "/proc/self/exe";  // a path
  std::string name = "gossamer";              // what the program is told to be called
  bool foreign = false;  // a user's program: of its exit codes only 5, 6 and 11 have Gossamer's meaning
  std::vector<std::vector<std::string>> arguments;    // per child, without the program's name
  std::vector<std::string> environment;               // "NAME=value", all that the children get
  Duration stop_deadline = std::chrono::seconds(30);  // see TimeoutOptions
  bool elastic = false;
  std::uint32_t restarts = 0;  // elastic: how often each child is started again
  Duration restart_after = std::chrono::seconds(1);
  bool independent = false;          // the end of a child concerns no other
  std::optional<Duration> deadline;  // after which the children are stopped
  int error_descriptor = 2;          // where the children's lines go
  std::size_t first = 0;             // the rank of child 0
  std::vector<HostLink> hosts;       // what the children stand for; empty: for peers
  std::string host;                  // of the children, for messages; empty: the run has no other
  int owner = -1;                    // the other end: where a HostLink's bytes come from
  TorchrunJob torchrun;
};

struct ChildEnd {
  int code = 0;         // exit code, when signal is 0
  int signal = 0;       // that ended it
  bool killed = false;  // by the launcher, after the deadline
  // If it was killed otherwise: how many processes of this machine Linux has killed for lack of memory since
  // the launcher began.
  std::uint64_t memory_kills = 0;
  std::string last_line;       // of its standard error
  std::uint32_t restarts = 0;  // of this child; all else here is about its last start

  bool well() const { return code == 0 && signal == 0; }
};

struct LaunchReport {
  std::vector<ChildEnd> ends;
  // The child that failed first.  Children that only noticed the end of another (exit code 5, 6 or 11) come
  // after those that failed by themselves.  Empty if an elastic run ended well.
  std::optional<std::size_t> failed;
  int exit_code = 0;    // for the launcher to end with
  std::string message;  // which peer failed and why; empty when all ended well
};

// Returns when all children have ended.  The calling thread must live as long as the process, because the
// kernel kills the children when that thread ends.  Errors: io or unsupported if a child cannot be started;
// then those that were started are killed.
Result<LaunchReport> launch(const LaunchOptions& options, const Clock& clock);

}  // namespace gossamer
