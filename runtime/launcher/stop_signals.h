// The signals that ask a process to stop: SIGINT, SIGTERM, SIGHUP, and SIGUSR1, by which schedulers announce
// the end of a job's time.
#pragma once

#include <atomic>
#include <csignal>
#include <map>
#include <thread>

#include "base/file_descriptor.h"

namespace gossamer {

// For the .preinit_array of a program: whether SIGHUP is ignored.  UCX handles it before main() begins.
void record_initial_sighup();

// While this object lives, these signals are read from a descriptor.  Create it before other threads where
// that is possible: they inherit the set of blocked signals, so no signal interrupts them.
// If SIGHUP was ignored when the program began, as nohup(1) does it, it stays ignored.
class SignalReader {
 public:
  SignalReader();
  SignalReader(const SignalReader&) = delete;
  SignalReader& operator=(const SignalReader&) = delete;
  ~SignalReader();

  // The number of signals since the last call.
  int take();
  int last() const { return last_; }  // of these signals
  int descriptor() const { return descriptor_.number(); }
  void ignore_after_destruction();                                // these signals, when this object has ended
  const sigset_t& previous_mask() const { return previous_mask_; }  // the signals that were blocked before
  bool handles(int signal) const { return sigismember(&handled_, signal) == 1; }

 private:
  sigset_t handled_, previous_mask_;
  std::map<int, struct sigaction> previous_actions_;  // before
  FileDescriptor descriptor_;
  int last_ = 0;
};

// A flag that ends the loops of this process's peers.  The first signal sets the flag, and a second one ends
// the process with the exit code of an interruption.  After the end of this object the signals are ignored,
// so that a library's handler (libinfinipath's exits with 1) cannot change the exit code.
class StopSignals {
 public:
  StopSignals();
  StopSignals(const StopSignals&) = delete;
  StopSignals& operator=(const StopSignals&) = delete;
  ~StopSignals();

  const std::atomic<bool>& stop() const { return stop_; }
  void set_stop() { stop_ = true; }  // without a signal
  bool interrupted() const { return interrupted_; }

 private:
  void watch();

  std::atomic<bool> stop_{false}, interrupted_{false};
  SignalReader signals_;
  FileDescriptor shutdown_event_;
  std::thread watcher_;
};

}  // namespace gossamer
