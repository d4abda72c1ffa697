// For hosts without tl::expected: aliases the equivalent C++23 std::expected.
#pragma once

#include <expected>

namespace tl {
using std::expected;
using std::unexpected;
}  // namespace tl
