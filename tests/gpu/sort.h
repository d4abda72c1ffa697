// Sorting baseline for the top-k benchmark.
#pragma once

#include <cstddef>

namespace gossamer {

// Returns the median time in seconds of five descending CUB radix sorts, or a negative value on failure.
double cub_sort_seconds(std::size_t elements);

}  // namespace gossamer
