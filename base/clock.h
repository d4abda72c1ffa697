// Injectable clock.
//
// Code below runtime/ takes a Clock instead of reading the system time, so that the simulator can run the
// same code in virtual time.
#pragma once

#include <chrono>
#include <cstdint>

namespace gossamer {

using Duration = std::chrono::nanoseconds;

// A time point in nanoseconds since an arbitrary epoch. Only differences are meaningful.
struct Time {
  std::int64_t ns = 0;
  friend constexpr auto operator<=>(Time, Time) = default;
  friend constexpr Time operator+(Time t, Duration d) { return {t.ns + d.count()}; }
  friend constexpr Duration operator-(Time a, Time b) { return Duration(a.ns - b.ns); }
};

constexpr double seconds(Duration d) { return static_cast<double>(d.count()) * 1e-9; }
constexpr Duration from_seconds(double s) { return Duration(static_cast<std::int64_t>(s * 1e9)); }

// Thread safety: now() may be called from any thread.
class Clock {
 public:
  virtual ~Clock() = default;
  virtual Time now() const = 0;
  // A time that is roughly comparable between hosts and restarts, but may jump.
  virtual Time calendar() const { return now(); }
};

// The system's monotonic clock.
class SteadyClock final : public Clock {
 public:
  Time now() const override;
  Time calendar() const override;
};

// A clock that changes only through advance() and set(). Not thread-safe.
class ManualClock final : public Clock {
 public:
  Time now() const override { return now_; }
  void advance(Duration by) { now_ = now_ + by; }
  void set(Time to) { now_ = to; }

 private:
  Time now_;
};

}  // namespace gossamer
