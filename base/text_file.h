// Turns the bytes of a file that a user supplies into text.
#pragma once

#include <cstddef>
#include <string>

#include "base/result.h"

namespace gossamer {

// Decodes UTF-8. Removes a byte order mark, and ends all lines with "\n". `origin` names the file in errors.
//
// Errors: invalid_argument for any other encoding, and for a NUL byte. The message never quotes the contents.
Result<std::string> decode_text(std::string bytes, const std::string& origin);

// Errors: those of read_file() and decode_text().
Result<std::string> read_text_file(const std::string& path, std::size_t max_bytes);

}  // namespace gossamer
