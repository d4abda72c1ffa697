// What a machine needs to join a run across sites: "KEY@HOST:PORT,HOST:PORT". The text is a secret.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "runtime/control/key.h"

namespace gossamer {

struct Invitation {
  std::string secret;                  // the key of the job
  std::vector<std::string> addresses;  // host:port, beginning with the first machine; never empty
};

// Ignores white space around `text`. Errors: invalid_argument, with a message that does not quote `text`.
Result<Invitation> parse_invitation(std::string_view text);
std::string format_invitation(const Invitation& invitation);

// Returns the key of the job that `job` describes. It reveals neither the user's key nor those of other jobs.
std::string derive_job_key(const Key& user_key, std::string_view job);

}  // namespace gossamer
