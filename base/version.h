// The Gossamer release version, which must match on all peers of a run.
#pragma once

#include <string_view>

namespace gossamer {

std::string_view gossamer_version();

}  // namespace gossamer
