// Definitions that all parts of the control plane share.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/ids.h"

namespace gossamer::control {

// Peers whose versions of the control protocol differ reject each other.
inline constexpr std::uint32_t kProtocolVersion = 13;

// Returns a random non-zero ID for a process or a run.
std::uint64_t random_id();

// Formats sorted ranks as "2", "2 and 5" or "2-7, 9 and 40 more".
std::string list_ranks(const std::vector<PeerId>& ranks);

}  // namespace gossamer::control
