// Averages the gradients of all peers in a step of the exact start.
//
// It adds them in the order of a PipelinedAllReduce, and rounds what that would send, so the mean has the
// same bits.
#pragma once

#include <span>

#include "base/memory.h"
#include "runtime/config/options.h"

namespace gossamer::sim {

// Replaces each gradient with the mean. They are by rank, and have the same size. REQUIRES: there are
// several.
void average_gradients(Stream& stream, const ExchangeOptions& options,
                       std::span<const std::span<float>> gradients);

}  // namespace gossamer::sim
