// Sanitizes untrusted text for logs, error messages and terminals.
#pragma once

#include <string>
#include <string_view>

#include "runtime/control/control.pb.h"

namespace gossamer::control {

// Escapes control characters as \xNN and truncates the input to 8 KiB.
std::string printable(std::string_view text);

// Applies printable() to every string field that may appear in a log line or error.
void make_printable(wire::Frame& frame);

}  // namespace gossamer::control
