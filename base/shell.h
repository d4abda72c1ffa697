// Quoting for commands that a shell runs, or that a message suggests.
#pragma once

#include <string>
#include <string_view>

namespace gossamer {

// Returns `word` in a form that a shell passes on unchanged. Users paste the commands in messages, so these
// need it for all text that comes from a topology file or a peer.
std::string shell_quote(std::string_view word);

}  // namespace gossamer
