// The message in which a member tells the aggregator how long its recent steps have taken.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "base/ids.h"
#include "runtime/plan/fragment_policy.h"
#include "runtime/plan/share_policy.h"

namespace gossamer {

// A part is sent as soon as it is complete. The two policies time different steps, so most reports have one.
struct TimingReport {
  static constexpr std::string_view kTopic = "timings";
  // The range of the times in a SpeedReport.
  static constexpr double kShortestStepSeconds = 1e-9;
  static constexpr double kLongestStepSeconds = 1e9;

  // For the FragmentPolicy.
  struct Block {
    Round round = 0;  // of the last timed step
    BlockReport times;
  };
  // For the SharePolicy. After a job's first step, it has no times.
  struct Speed {
    std::uint32_t nominal = 1;  // the sender's nominal count of micro-batches
    SpeedReport times;
  };

  std::optional<Block> block = {};
  std::optional<Speed> speed = {};
};

std::string encode_timings(const TimingReport& report);
// Returns nullopt if the report is malformed.
std::optional<TimingReport> decode_timings(std::string_view bytes);

}  // namespace gossamer
