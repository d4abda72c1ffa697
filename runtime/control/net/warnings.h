// Rate-limits warnings that unauthenticated clients can trigger. The first few per minute are logged, and the
// rest are counted.
//
// Not thread safe.
#pragma once

#include <chrono>
#include <cstddef>
#include <string>

#include "base/log.h"

namespace gossamer::control {

class RateLimitedWarnings {
 public:
  explicit RateLimitedWarnings(Log& log) : log_(log) {}

  void add(const std::string& line) {
    if (logged_ < kMaxPerMinute) {
      ++logged_;
      return log_.warn("control: {}", line);
    }
    ++suppressed_;
    last_ = line;
  }

  // Logs the number of suppressed warnings once a minute. Call periodically, and with `force` on shutdown.
  void flush(bool force = false) {
    const auto now = std::chrono::steady_clock::now();
    if (!force && now - window_start_ < std::chrono::minutes(1)) return;
    if (suppressed_ > 0)
      log_.warn("control: suppressed {} similar warnings; the last was: {}", suppressed_, last_);
    window_start_ = now;
    logged_ = suppressed_ = 0;
  }

 private:
  static constexpr std::size_t kMaxPerMinute = 16;

  Log& log_;
  std::chrono::steady_clock::time_point window_start_{};
  std::size_t logged_ = 0;
  std::size_t suppressed_ = 0;
  std::string last_;
};

}  // namespace gossamer::control
