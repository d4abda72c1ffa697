// The engine's settings that follow from the exchange options of a run.  Pure functions.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/layout.h"
#include "gossip/algorithms.h"
#include "runtime/config/options.h"

namespace gossamer {

// Rounds that a peer may have open at once.
std::size_t max_open_rounds(const ExchangeOptions& options);

// Rounds that a neighbour may lag whose vectors come too late; 0 without backup workers.
std::size_t max_lag(const ExchangeOptions& options);

// The parts in which a vector of this layout is exchanged: several under `overlap: layerwise`, else one.
std::vector<Bucket> split_into_buckets(const ExchangeOptions& options, const Layout& layout);

// How many exchanges are under way at once, at most, if the vector has so many parts.
std::size_t max_concurrent_exchanges(const ExchangeOptions& options, std::size_t parts);

// Slots of a channel that carries so many parts.  Each part needs one for the payload that is awaited and one
// for the next, or parts would wait for each other's slots in a circle; with backup workers one more for each
// round that the receiver may lag.
std::uint32_t window_for(const ExchangeOptions& options, std::size_t parts);

// `mixing.step_size`, or what `auto` means for this algorithm, codec and layout: the larger the share of a
// difference that a payload is sure to carry, the larger the step.  0 where no step size converges.
double step_size(const ExchangeOptions& options, const Compressor& compressor, const Layout& layout);

// A peer's mixer, of the whole vector or of one part of it.  The references outlive the mixer made from it.
MixerSetup mixer_setup(const ExchangeOptions& options, PeerId self, const Topology& topology,
                       const Compressor& compressor, const Layout& layout, std::size_t part = 0);

// The codec, for vectors on the host, or where `device` is true on a GPU.  Errors: as make_compressor().
Result<std::unique_ptr<Compressor>> compose_codec(const ExchangeOptions& options, bool device = false);

// The mixer with all that the options put around it.  Errors: as make_mixer().
Result<std::unique_ptr<Mixer>> compose_mixer(const ExchangeOptions& options, const MixerSetup& setup);

// `lr_scale: auto`, for Adam and its kin: a peer's second moment holds the noise of its own small batch, so
// the mean of n peers' steps is up to sqrt(n) times too short.
double lr_scale(const ExchangeOptions& options, std::size_t peers);

// What the gradient of a peer that holds `own_samples` of `all_samples` is multiplied by.
double gradient_scale(const ExchangeOptions& options, std::uint64_t own_samples, std::uint64_t all_samples,
                      std::size_t peers);

}  // namespace gossamer
