// Recognizes the different spellings of a name in Unicode.
#pragma once

#include <string>
#include <string_view>

namespace gossamer {

// Returns `name` in Unicode's normal form C, without the white space around it, and with plain spaces in
// place of others, such as the no-break space. Text that is not UTF-8 is returned as it is.
std::string canonical_name(std::string_view name);

// Returns what all spellings of a name have in common: the same in the normal form KC. It is only for
// comparing them, because that form also replaces full-width letters, ligatures and superscripts.
std::string name_key(std::string_view name);

}  // namespace gossamer
