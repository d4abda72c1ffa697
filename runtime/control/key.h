// The user's pre-shared key: 64 hexadecimal digits in a file that only the user can read.
//
// Peers use it to authenticate each other and to encrypt the control plane and the tcp backend. All peers
// need the same key, for example through a shared home directory.
#pragma once

#include <array>
#include <string>
#include <string_view>

#include "base/result.h"

namespace gossamer {

struct Key {
  std::string secret;  // if empty, connections are plain TCP
  std::string file;    // path of the key file, for error messages
};

// Returns 64 unpredictable hexadecimal digits. Errors: io.
Result<std::string> random_key();

// Whether `text` has the form of a key.
bool is_key(std::string_view text);

// Returns HMAC-SHA256, which only a holder of `secret` can compute.
std::array<unsigned char, 32> hmac(std::string_view secret, std::string_view message);

// Reads $GOSSAMER_KEY_FILE or, if that is unset, gossamer/key under $XDG_CONFIG_HOME or ~/.config.
//
// Errors:
// - not_found: the file does not exist.
// - unsupported: GOSSAMER_KEY_FILE is unset and the home directory is missing or unreadable.
// - invalid_argument: the file is malformed or accessible to other users.
// - io: $GOSSAMER_KEY_FILE cannot be read.
Result<Key> load_key();

// Like load_key(), but creates a missing key at the default path. Concurrent callers that share the home
// directory get the same key, also on different hosts. The rendezvous reports those that do not share it.
Result<Key> load_or_create_key();

// For a process that is the only peer of its job, or that passes the key on to all peers. Like
// load_or_create_key(), but if there is no place for a key file, returns a new key whose `file` is empty.
Result<Key> user_or_temporary_key();

}  // namespace gossamer
