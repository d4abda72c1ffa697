#include "base/version.h"

namespace gossamer {

std::string_view gossamer_version() { return GOSSAMER_VERSION; }

}  // namespace gossamer
