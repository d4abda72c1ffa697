// What a launcher does after one of its peers fails, or after a signal. A training script may choose that in
// its own arguments, so every peer reports its resolved settings, and later its state, through a pipe.
#pragma once

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdint>
#include <sstream>
#include <string>

#include "base/clock.h"
#include "base/environment.h"
#include "base/file_descriptor.h"

namespace gossamer {

struct RestartPolicy {
  bool elastic = false;
  std::uint32_t restarts = 0;  // maximum per child
  Duration restart_after{};
  Duration stop_timeout{};  // see TimeoutOptions::stop
  // How long the peers wait for a silent one, which the launchers of different hosts then also do.
  Duration heartbeat_timeout{};
};

enum class PeerState : std::uint8_t {
  starting,    // the report has its RestartPolicy
  dry_run,     // it is not a member yet, and has nothing to save
  joining,     // its dry run is over
  exporting,   // training is over, and the peers can write the final model without each other
  missed_run,  // the run has finished without it, so its success repairs no error of its predecessor
  saved,       // it has stopped on request, and its checkpoint is committed
  stranded,    // no member is left, and it cannot form the run again, but a restarted job will need it
};

struct PeerReport {
  PeerState state = PeerState::starting;
  RestartPolicy policy = {};
  std::uint32_t child = 0;
};

// Holds "PATH INODE" of the pipe, and the index of the child. A path also works behind wrappers that close
// inherited descriptors.
inline constexpr char kLauncherPipeVariable[] = "GOSSAMER_LAUNCHER";

// Does nothing unless `gossamer run` has started this process.
inline void report_to_launcher(PeerState state, const RestartPolicy& policy = {},
                               const Environment& environment = process_environment()) {
  PeerReport report{state, policy};
  std::string path;
  ino_t inode = 0;
  std::istringstream(std::string(value_of(environment, kLauncherPipeVariable))) >> path >> inode >>
      report.child;
  // In a container, the path may belong to another process.
  struct stat status {};
  if (::stat(path.c_str(), &status) != 0 || !S_ISFIFO(status.st_mode) || status.st_ino != inode) return;
  const FileDescriptor pipe(::open(path.c_str(), O_WRONLY | O_NONBLOCK | O_CLOEXEC));
  [[maybe_unused]] const auto written = ::write(pipe.number(), &report, sizeof report);
}

}  // namespace gossamer
