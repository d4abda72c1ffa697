// Converts the runtime's errors to the exception of the public API.
#pragma once

#include <gossamer/exception.h>

#include "base/result.h"

namespace gossamer {

Exception to_exception(const Error& error);

}  // namespace gossamer
