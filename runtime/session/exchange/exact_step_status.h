// The reduction from which all peers learn what the others are doing in an exact step (exact_steps.h).
//
// Each peer sends a wire::ExactStepReport. The coordinator passes them to summarize_exact_step(), and every
// peer reads the result with parse_exact_step_summary(). Neither function communicates or keeps state.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "gossip/collectives/gradient_format.h"
#include "runtime/session/exchange/exchange.pb.h"
#include "runtime/session/exchange/replica_check.h"

namespace gossamer {

// A wire::ExactStepSummary that has been validated.
struct ExactStepStatus {
  wire::ExactStepFlags any;  // the flags that at least one peer has set
  std::uint64_t gradient_size = 0;
  float median_magnitude = 0;
  GradientFormat format;
  PeerId source = 0;
  std::string difference;
  std::optional<PeerId> outlier;  // its gradient is implausible, and some other peer's is not
  float outlier_magnitude = 0;
  std::optional<double> compute_seconds = {};
  double mean_compute_seconds = 0;
};

// Compares the largest element of a gradient with the peers' median.
bool is_plausible_gradient(float magnitude, float median);

// See ReplicaCheck::find_difference().
using FindDifference = std::function<std::string(const ReplicaCheck::Digests&)>;

// Combines serialized reports into a serialized summary. Errors: corrupt if a report is malformed.
Result<std::string> summarize_exact_step(const std::map<PeerId, std::string>& reports,
                                         const FindDifference& find_difference);

// `peers` is the number of ranks. Errors: corrupt; invalid_argument if the gradients differ in size.
Result<ExactStepStatus> parse_exact_step_summary(std::string_view bytes, std::size_t peers);

}  // namespace gossamer
