// The key of a user's runs: 64 hexadecimal digits in a file that only this user can read.
//
// With it the peers of a run recognize each other and encrypt what the control plane sends (stream.h).  All
// peers need the same file, as in a home that the hosts share.
#pragma once

#include <string>

#include "base/result.h"

namespace gossamer {

struct Key {
  std::string secret;  // empty: connections are plain TCP
  std::string file;    // where it was found
};

// Reads the file that GOSSAMER_KEY_FILE names, else gossamer/key in XDG_CONFIG_HOME or ~/.config.
//
// Errors: not_found if there is no such file.  unsupported if GOSSAMER_KEY_FILE is empty and this user has no
// place for a key: no home, or one that cannot be read.  invalid_argument if the file is no key, or others
// can read it.  io for a file that GOSSAMER_KEY_FILE names.
Result<Key> load_key();

// The same, but makes the key at home if it is missing.  Processes that do so at the same time get the same
// key.  For the one process of a run that the others can get it from: two hosts would make two keys.
Result<Key> load_or_create_key();

}  // namespace gossamer
