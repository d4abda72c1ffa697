// Reports from a peer to the launcher that has started it (launch.h).
//
// The launcher needs the membership mode and the timeouts to decide what to do after a failure or a signal. A
// training script may set those in its own arguments, which the launcher cannot see. Every peer therefore
// writes its resolved settings to a pipe, and later each change of its state.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <optional>
#include <string>

#include "base/clock.h"
#include "base/environment.h"

namespace gossamer {

struct RestartPolicy {
  bool elastic = false;
  std::uint32_t restarts = 0;  // maximum per child
  Duration restart_after{};
  Duration stop_timeout{};  // see TimeoutOptions::stop
  // After this long without a heartbeat, a peer is declared dead. Launchers wait as long for a silent host.
  Duration heartbeat_timeout{};
};

enum class PeerState : std::uint8_t {
  starting,    // the report has its RestartPolicy
  dry_run,     // it is not a member yet, and has nothing to save
  joining,     // its dry run is over
  exporting,   // training is over, and the peers can write the final model without each other
  missed_run,  // the run has finished without it, so an error of the process that it replaces still counts
  saved,       // it has stopped on request, and its checkpoint is committed
  stranded,    // no member is left, and it cannot form the run again, but a restarted job will need it
  completed,   // like `left`, but it had been asked to stop before
  member,      // it has entered the run, at the start or later
  left,        // it has finished the run, and now runs only the program's own code
};

inline constexpr PeerState kLastPeerState = PeerState::left;

struct PeerReport {
  PeerState state = PeerState::starting;
  RestartPolicy policy = {};
  std::uint32_t child = 0;  // the peer's index among the launcher's children
  pid_t pid = 0;            // of the peer, which differs from that of the child behind a wrapper
};

// Returns the bytes that a peer writes to the pipe.
std::string pack(const PeerReport& report);

// Reads one report from a non-blocking pipe. Returns nullopt if there is none, or if it is malformed.
std::optional<PeerReport> read_peer_report(int descriptor);

// Holds "PATH INODE" of the pipe, and the index of the child. A path also works behind wrappers that close
// inherited descriptors.
inline constexpr char kLauncherPipeVariable[] = "GOSSAMER_LAUNCHER";

// Sends a report without blocking. Does nothing unless `gossamer run` has started this process.
void report_to_launcher(PeerState state, const RestartPolicy& policy = {},
                        const Environment& environment = process_environment());

}  // namespace gossamer
