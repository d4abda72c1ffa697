// The dashboard's curves of the numbers that a program logs, each averaged over the peers.
//
// The names come from other peers, so both their number and the length of each curve are bounded.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <set>
#include <string>

#include "runtime/monitoring/metrics/records.h"
#include "runtime/monitoring/report/series.h"

namespace gossamer {

class LoggedCurves {
 public:
  static constexpr std::size_t kMaxCurves = 64;
  static constexpr std::size_t kMaxPoints = 512;

  // Adds the logged_values() of a record. Records may arrive in any order.
  void add(const IntervalRecord& record);

  std::set<std::string> names() const;
  // REQUIRES: `name` is one of names().
  Line line(const std::string& name, XAxis x_axis) const;

 private:
  // The sums over the records of one range of steps.
  struct Bin {
    double count = 0;
    double value = 0;
    double step = 0;
    double seconds = 0;
    double bytes = 0;

    void add(const Bin& other);
  };
  struct Curve {
    std::uint64_t steps_per_bin = 1;
    std::map<std::uint64_t, Bin> bins;  // by step / steps_per_bin

    void halve_resolution();
  };

  std::map<std::string, Curve> curves_;
};

}  // namespace gossamer
