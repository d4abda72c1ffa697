// Formats numbers and strings for people: in the page, the tables and the status line.
//
// A number that is not finite becomes "-".  A space separates a number from its unit.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace gossamer {

std::string format_bytes(double bytes);       // "312 B", "1.25 MB": powers of 1000
std::string format_duration(double seconds);  // "0.35 s", "42 s", "3 min 20 s", "2 h 05 min", "3 d 4 h"
std::string format_count(double count);       // "950", "12.3 k", "1.25 M"
std::string format_percent(double fraction);  // 0.9731: "97.31 %"
std::string format_number(double value, int digits = 4);  // significant digits: "0.1234", "1.2e-05"

// Warns of a run whose training loss has grown by much.  Empty if it has not.
std::string divergence(double first_loss, double last_loss);

// Escapes text for HTML or XML, also inside double-quoted attributes.  Control characters and bytes that are
// not UTF-8 become U+FFFD.
std::string escape_html(std::string_view text);

// The number of terminal columns that `text` takes, counted as one per character, which is right for most
// alphabets.
std::size_t display_width(std::string_view text);

// The first `characters` of `text`, without cutting a character in two.  A shortened text ends in "..." if
// that fits.
std::string clip(std::string_view text, std::size_t characters);

}  // namespace gossamer
