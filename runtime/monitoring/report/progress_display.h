// Keeps a process's status line going on a background thread, so that its terminal is not silent during a
// long step, a compilation or a checkpoint.
//
// Call the methods from one thread.
#pragma once

#include <condition_variable>
#include <mutex>
#include <optional>
#include <thread>

#include "base/environment.h"
#include "base/log.h"
#include "runtime/monitoring/report/status_line.h"

namespace gossamer {

class ProgressDisplay {
 public:
  // Unless `line` is updated in place, it first appears after a few seconds, so short jobs print nothing.
  explicit ProgressDisplay(StatusLine line);
  // Erases a line that is updated in place, so that an error can follow.
  ~ProgressDisplay();

  // Sets what to show from now on, which may be nothing. Does not wait for the output.
  void set(std::optional<Status> status);
  // Shows `status` as the last line.
  void finish(const Status& status);

 private:
  void run();
  void stop();

  StatusLine line_;  // belongs to the thread while that runs
  std::mutex mutex_;
  std::condition_variable stop_requested_;
  bool stopped_ = false;
  std::optional<Status> status_;
  Time set_at_;
  std::thread thread_;
};

// Returns the status line for a user's program, which has output of its own. It goes to the terminal if there
// is one, and otherwise to `log`, which must outlive it.
StatusLine make_program_status_line(const Environment& environment, Log& log);

// Whether this process is the first of a command that was started separately on each machine, as with
// invitations and torchrun. In contrast, srun, mpirun and `gossamer run` merge the output of their peers.
bool has_separate_output(const Environment& environment);

}  // namespace gossamer
