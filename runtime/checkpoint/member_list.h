// Remembers the members of an elastic run, so that a restart knows which peers may still be training.
//
// Each peer rewrites ROOT/members/RANK.json after every membership change. Manifests cannot serve this
// purpose, because a run may grow between two checkpoints, or before its first.
#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <vector>

#include "base/log.h"
#include "runtime/session/session.h"

namespace gossamer {

struct MemberList {
  std::uint64_t attempt = 0;  // see Manifest::attempt
  std::uint32_t view = 0;
  std::vector<PeerId> ranks;  // omits the members that are known to be exiting
};

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list);
void remove_member_lists(const std::string& root);
// Whether `rank` saved to `root` in the last attempt that used this directory.
bool was_disk_of(const std::string& root, PeerId rank);

// Collective. Returns the Manifest::attempt of a run that does not continue an earlier one.
Result<std::uint64_t> agree_on_attempt(ExchangeSession& session, const Clock& clock);

struct Restart {
  std::uint64_t attempt = 0;    // the Manifest::attempt of the new run
  std::vector<PeerId> missing;  // the last known members of the previous run that are not in the new one
};

// Collective. Reads the lists of all hosts, and returns the same result on all peers. `started` has the ranks
// at the rendezvous, which are not missing even if they have failed since.
Result<Restart> find_former_members(ExchangeSession& session, const std::set<PeerId>& started,
                                    const std::string& root, const Clock& clock, Log& log);

}  // namespace gossamer
