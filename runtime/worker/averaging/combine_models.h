// Replaces the models of all peers with one common model, using little extra memory.
#pragma once

#include <optional>

#include "kernels/buffer.h"
#include "runtime/session/session.h"

namespace gossamer {

// Collective. Writes the mean of the members' models to `result`, or the model of `source` if that is set.
// `result` may be `model`. `device` is required for vectors in device memory, and null otherwise.
// Returns the squared 2-norm of `model` minus the result.
//
// With a `base`, which all members or none must pass, the mean may be approximate: if the link is slow and
// all have the same base, they send 8-bit differences from it. If session.keeps_bases(), the mean then
// replaces the base, so the errors of successive averages do not add up. Otherwise the base is freed.
// On such a link, members whose models are identical send only digests.
Result<double> combine_models(ExchangeSession& session, Stream* device, Vector model, Vector result,
                              std::optional<PeerId> source, AverageBase* base = nullptr);

}  // namespace gossamer
