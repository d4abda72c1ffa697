// Summarizes how a run communicates, for the tools that predict it without running it.
#pragma once

#include <cstddef>

#include "base/layout.h"
#include "base/result.h"
#include "runtime/config/options.h"
#include "topologies/analysis/step_time.h"

namespace gossamer {

// Returns a model of 16 square matrices and one vector, for tools that know only the number of parameters.
// The shapes matter to low-rank codecs and to layerwise overlap.
Layout typical_layout(std::size_t parameters);

// Returns the hops, payloads, chunks and windows of a steady round, from the run's BufferPlan. An all-reduce
// counts as two hops on a complete graph, with one slice of the model on each edge.
//
// `topology` must be built from `options.topology`. Errors: those of compose_codec().
// REQUIRES: check_exchange() accepts `options`.
Result<ExchangeProfile> profile_exchange(const ExchangeOptions& options, const Topology& topology,
                                         const Layout& model);

}  // namespace gossamer
