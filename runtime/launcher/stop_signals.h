// Handling of the stop signals: SIGINT, SIGTERM, SIGHUP and SIGUSR1, which schedulers send before a job's
// time limit.
#pragma once

#include <sys/types.h>

#include <atomic>
#include <csignal>
#include <map>
#include <thread>

#include "base/file_descriptor.h"

namespace gossamer {

// Blocks the stop signals for its lifetime and delivers them through a signalfd. Construct it before starting
// threads if possible, so that they inherit the signal mask. If SIGHUP was ignored at start-up (nohup), it
// stays ignored.
class SignalReader {
 public:
  SignalReader();
  SignalReader(const SignalReader&) = delete;
  SignalReader& operator=(const SignalReader&) = delete;
  ~SignalReader();

  // Consumes the pending signals and returns their count.
  int take();
  int last() const { return last_; }  // most recently consumed signal
  int descriptor() const { return descriptor_.number(); }
  // Makes the destructor ignore the signals instead of restoring the previous handlers.
  void ignore_after_destruction();
  const sigset_t& previous_mask() const { return previous_mask_; }
  bool handles(int signal) const { return sigismember(&handled_, signal) == 1; }

 private:
  sigset_t handled_;
  sigset_t previous_mask_;
  std::map<int, struct sigaction> previous_actions_;
  FileDescriptor descriptor_;
  int last_ = 0;
};

// Sets a stop flag on the first stop signal. StopPolicy decides whether a later signal exits immediately with
// 128 plus its number. After destruction the signals are ignored, so that a handler installed by a library
// (such as libinfinipath) cannot change the exit code.
class StopSignals {
 public:
  StopSignals();
  StopSignals(const StopSignals&) = delete;
  StopSignals& operator=(const StopSignals&) = delete;
  ~StopSignals();

  const std::atomic<bool>& stop() const { return stop_; }

 private:
  void watch();

  std::atomic<bool> stop_{false};
  SignalReader signals_;
  FileDescriptor shutdown_event_;
  std::thread watcher_;
};

// Makes this process ignore `signal` unless `owner` or the process itself sends it. Those signals go to the
// previous handler. Unlike a blocked or ignored signal, this does not affect child processes. It may be
// called again after a library has installed its own handler, and does nothing if the signal is ignored.
void accept_signal_only_from(pid_t owner, int signal);

}  // namespace gossamer
