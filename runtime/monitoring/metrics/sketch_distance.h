// Estimates the consensus distance from count sketches of the peers' models.
#pragma once

#include <span>
#include <vector>

namespace gossamer {

// Returns sqrt(mean_i |s_i - mean(s)|^2), or kUnknown unless there are sketches, all of the same length.
double distance_of_sketches(const std::vector<std::span<const double>>& sketches);

}  // namespace gossamer
