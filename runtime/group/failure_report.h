// The message in which a peer tells the others why it leaves the run early (FailureReport in group.proto).
#pragma once

#include <string>
#include <string_view>

namespace gossamer {

// Truncates the reason so that the message can be broadcast.
std::string encode_failure_report(std::string_view reason);

// Returns the reason, with control characters escaped. A malformed report yields a placeholder instead of an
// error, because its sender is leaving either way.
std::string decode_failure_report(std::string_view bytes);

}  // namespace gossamer
