// Advice for memory that a network library cannot register. Internal.
#pragma once

#include <string>

#include "base/memory.h"

namespace gossamer {

// Names the locked-memory limit only if it can be the cause.
std::string registration_remedy(MemoryKind kind);

}  // namespace gossamer
