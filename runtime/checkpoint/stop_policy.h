// Decides whether a stop signal means "checkpoint, then exit" or "exit now".
#pragma once

#include <csignal>
#include <optional>

#include "base/clock.h"

namespace gossamer {

class StopPolicy {
 public:
  // A scheduler and a launcher often both deliver the same request, a few seconds apart.
  static constexpr Duration kDuplicateWindow = std::chrono::seconds(10);

  // Records a signal. Returns true if the process should exit without waiting for a checkpoint: after a
  // repeated Ctrl-C, or after any signal that is too late to be a duplicate of the first.
  bool should_exit_now(int signal, Time now) {
    if (first_) return signal == SIGINT || now - *first_ > kDuplicateWindow;
    first_ = now;
    return false;
  }

 private:
  std::optional<Time> first_;
};

}  // namespace gossamer
