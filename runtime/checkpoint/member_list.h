// Remembers the members of an elastic run, so that a restart knows which peers may still be training.
//
// Each peer rewrites ROOT/members/RANK.json after every membership change. Manifests cannot serve this
// purpose, because a run may grow between two checkpoints, or before its first.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/log.h"
#include "base/result.h"

namespace gossamer {

struct MemberList {
  std::uint64_t attempt = 0;  // see Manifest::attempt
  std::uint32_t view = 0;
  std::vector<PeerId> ranks;  // omits the members that are known to be exiting
};

// What several lists say together.
struct MemberRecord {
  MemberList last;
  std::vector<PeerId> writers;  // of the lists of the last attempt; empty if there is no list

  void add(PeerId writer, const MemberList& list);
};

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list);
void remove_member_lists(const std::string& root);
// Skips damaged lists with a warning.
MemberRecord read_member_lists(const std::string& root, Log& log);

}  // namespace gossamer
