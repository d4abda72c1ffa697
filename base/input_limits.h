// Limits for data from other peers and from files.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string_view>

#include "base/result.h"

namespace gossamer {

inline constexpr std::size_t kJsonDepthMax = 256;

// Call it before parsing JSON, because copying or printing a deeply nested value overflows the stack. It does
// not check the syntax. Errors: corrupt.
Result<> check_json_depth(std::string_view text);

// Call it before allocating a number of bytes that the input has chosen. `what` names them in the message.
// Errors: corrupt if they exceed the memory that is available to this process.
Result<> check_announced_size(std::uint64_t size, std::string_view what);

// Call it before allocating at least `bytes` for sizes that the user has chosen. The message reads "out of
// memory: <what> needs at least ...; <remedy>". Errors: unsupported.
Result<> check_memory_need(double bytes, std::string_view what, std::string_view remedy);

// Whether an invitation has formed this job. Its other members then belong to other people, whereas those
// that hold the user's own key are the user's own processes.
bool has_foreign_members();

}  // namespace gossamer
