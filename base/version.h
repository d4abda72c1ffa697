// The version of this build.  All peers of a run have the same one.
#pragma once

#include <string_view>

namespace gossamer {

std::string_view gossamer_version();

}  // namespace gossamer
