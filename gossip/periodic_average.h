// Replaces every H-th gossip round with a global average, as in Gossip-PGA (Chen et al., ICML 2021).
#pragma once

#include <cstdint>
#include <memory>

namespace gossamer {

class Mixer;

// Alternates `every` - 1 rounds of `mixer` with one round of `average`, which must compute the global mean.
// REQUIRES: fixed membership.
std::unique_ptr<Mixer> with_periodic_average(std::unique_ptr<Mixer> mixer, std::unique_ptr<Mixer> average,
                                             std::uint32_t every);

}  // namespace gossamer
