// Streams a large vector by running an independent instance of its algorithm on each chunk.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "gossip/fragment_schedule.h"
#include "gossip/mixer.h"

namespace gossamer {

// Creates the mixer of one chunk. The chunk, including its layout, outlives that mixer.
using MakeChunkMixer = std::function<Result<std::unique_ptr<Mixer>>(const Bucket& chunk)>;

// Returns a mixer that dispatches on RoundInfo::chunk. With several `fragments`, each chunk's
// mixer sees its own rounds numbered consecutively. Fails if `make` does.
// REQUIRES: `chunks` is not empty and covers the vector in order.
Result<std::unique_ptr<Mixer>> make_chunked_mixer(std::vector<Bucket> chunks, const MakeChunkMixer& make,
                                                  FragmentSchedule fragments = {});

}  // namespace gossamer
