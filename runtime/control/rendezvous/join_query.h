// Queries that a process sends to a peer's control port without joining the run: an invited machine asks for
// a rank, and `gossamer doctor` tests the network path. The calls block.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/control/key.h"

namespace gossamer {

struct OfferedRank {
  PeerId rank = 0;
  std::size_t peers = 0;               // the number of ranks in the run
  std::vector<std::string> addresses;  // host:port of other live peers
  // Nobody else is offered the rank until this is destroyed, or a process has joined with the rank.
  std::shared_ptr<void> reservation;
  std::size_t initial_peers = 0;  // how many ranks the job expects at its start; 0 means all
};

// Asks the peer at `address` (host:port) for a vacant rank: `preferred` if possible, or else one
// that no member has had.
//
// Transient errors, after which a retry may succeed:
// - not_found: the host name is unknown, or the port is closed or blocked.
// - would_block: the peer has not replied, or has no rank to offer.
// Permanent errors:
// - invalid_argument: the address is malformed.
// - version: the peer has another key, or does not understand the question.
// - unsupported: the run has started and is not elastic.
Result<OfferedRank> request_rank(const std::string& address, const Key& key, std::optional<PeerId> preferred);

// Checks that short and long messages reach the peer at `address`, and return. Errors: unsupported if only
// the short ones do, which means that the MTU is too large; otherwise as above.
Result<> check_path(const std::string& address, const Key& key);

}  // namespace gossamer
