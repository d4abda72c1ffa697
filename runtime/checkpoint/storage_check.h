// Finds out before the first step whether checkpoints can be saved.
#pragma once

#include <string>

#include "base/result.h"

namespace gossamer {

// Saves, commits, loads and removes a small checkpoint on the file system of `directory`, which need not
// exist and is not created. Any number of processes may do so at once.
// Errors: invalid_argument for a URL; io.
Result<> check_storage(const std::string& directory);

}  // namespace gossamer
