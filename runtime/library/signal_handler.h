// Records a job scheduler's termination signals in a program that the library does not own.
//
// Unlike StopSignals, this changes no signal masks and leaves the program's own handlers in place.
#pragma once

#include "base/clock.h"

namespace gossamer {

// Handles SIGTERM, SIGUSR1 and SIGHUP while any instance exists, if they have their default action.
class SignalHandler {
 public:
  // `grace_period` is timeouts.stop; see StopPolicy.
  explicit SignalHandler(Duration grace_period);
  SignalHandler(const SignalHandler&) = delete;
  SignalHandler& operator=(const SignalHandler&) = delete;
  // After a signal, the handlers stay, so that a duplicate cannot kill a process that is about to exit.
  ~SignalHandler();

  bool received() const;
};

}  // namespace gossamer
