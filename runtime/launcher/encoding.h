// Conversions that several messages of launcher.proto share. Internal to this directory.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "runtime/launcher/launcher.pb.h"
#include "runtime/launcher/restart_policy.h"

namespace gossamer {

wire::LauncherPolicy encode_policy(const RestartPolicy& policy);
RestartPolicy decode_policy(const wire::LauncherPolicy& message);

// The output of a remote launcher is read line by line, so its messages are written as hexadecimal digits.
std::string to_hex_line(std::string_view bytes);
// Returns nullopt if `line` is any other text.
std::optional<std::string> from_hex_line(std::string_view line);

}  // namespace gossamer
