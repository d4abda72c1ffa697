// For hosts without fmt. kernels/ needs only this function of it.
#pragma once

#include <format>

namespace fmt {
using std::format;
}
