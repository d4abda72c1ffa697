// Locates the Python interpreter for the few tasks that need a Python library.
#pragma once

#include <string>

namespace gossamer {

// Returns the interpreter of the environment that Gossamer is installed in, which need not be activated.
// Without one, returns "python3", which the caller must look up in PATH.
std::string find_python();

}  // namespace gossamer
