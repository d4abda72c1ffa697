// Human-readable formatting for reports, tables and the status line.
//
// Non-finite numbers are formatted as "-". A space separates a number from its unit.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

namespace gossamer {

std::string format_bytes(double bytes);       // "312 B", "1.25 MB": powers of 1000
std::string format_duration(double seconds);  // "0.35 s", "42 s", "3 min 20 s", "2 h 05 min", "3 d 4 h"
std::string format_count(double count);       // "950", "12.3 k", "1.25 M"
std::string format_percent(double fraction);  // 0.9731: "97.31 %"
std::string format_number(double value, int digits = 4);  // significant digits: "0.1234", "1.2e-05"

// Escapes HTML or XML text and attribute values. Replaces control characters and invalid UTF-8 with U+FFFD.
std::string escape_html(std::string_view text);

// Replaces the control characters that are not in `kept` with \xNN, so that the text cannot drive a terminal.
std::string escape_controls(std::string_view text, std::string_view kept = "\n\t");

// Whether `text` has only ASCII letters, digits and characters of `punctuation`.
bool is_alphanumeric_or(std::string_view text, std::string_view punctuation);

// Returns the lines of `text` without their line feeds. A final line feed begins no further line.
std::vector<std::string> split_lines(std::string_view text);

// Returns the width of `text` in terminal columns, assuming one column per code point.
std::size_t display_width(std::string_view text);

// Truncates `text` to `characters` code points, including a trailing "..." if there is room for it.
std::string clip(std::string_view text, std::size_t characters);

}  // namespace gossamer
