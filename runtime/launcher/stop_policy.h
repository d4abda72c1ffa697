// Decides whether a stop signal means "checkpoint, then exit" or "exit now".
#pragma once

#include <csignal>

#include "base/clock.h"

namespace gossamer {

class StopPolicy {
 public:
  // A scheduler and a launcher often both deliver the same request, a few seconds apart.
  static constexpr Duration kDuplicateWindow = std::chrono::seconds(10);

  // `grace_period` is the time for saving (timeouts.stop), by which the window grows. A launcher signals the
  // remaining processes again as soon as the first one has saved and exited.
  explicit StopPolicy(Duration grace_period = {}) : window_(kDuplicateWindow + grace_period) {}

  // Records a signal. Returns true if the process should exit without waiting for a checkpoint: after a
  // repeated Ctrl-C, or after any signal that is too late to be a duplicate of the first.
  bool should_exit_now(int signal, Time now) {
    if (has_signal_) return signal == SIGINT || now - first_ > window_;
    first_ = now;
    has_signal_ = true;
    return false;
  }

 private:
  Duration window_;
  Time first_;  // valid if `has_signal_`
  bool has_signal_ = false;
};

}  // namespace gossamer
