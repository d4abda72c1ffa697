#include "runtime/monitoring/metrics/logged_names.h"

#include <algorithm>

#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

std::string recorded_name(std::string_view name) {
  constexpr std::string_view kMeasurements[] = {"agreement",           "averaged_step", "evaluation_bytes",
                                                "evaluation_seconds",  "lr_scale",      kBatchShareMetric,
                                                kTopologyChangedMetric};
  const bool is_taken = std::ranges::find(kMeasurements, name) != std::end(kMeasurements);
  return std::string(name) + (is_taken ? "_logged" : "");
}

}  // namespace gossamer
