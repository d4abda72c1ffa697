// Replaces the models of all peers with one common model, using little extra memory.
#pragma once

#include <optional>

#include "kernels/buffer.h"
#include "runtime/session/session.h"

namespace gossamer {

// Collective. Writes the mean of the members' models to `result`, or the model of `source` if that is set.
// `result` may be `model`. `device` is required for vectors in device memory, and null otherwise.
// Returns the squared 2-norm of `model` minus the result.
Result<double> combine_models(ExchangeSession& session, Stream* device, Vector model, Vector result,
                              std::optional<PeerId> source,
                              AveragePrecision precision = AveragePrecision::full);

}  // namespace gossamer
