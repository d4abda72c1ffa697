// Remembers the members of an elastic run, so that a restart knows which peers may still be training, and
// whether it has all disks that may hold the newest checkpoint.
//
// Each peer rewrites ROOT/members/RANK.json after every membership change. Manifests cannot serve this
// purpose, because a run may grow between two checkpoints, or before its first.
//
// Ranks do not identify disks: launchers assign them anew, and a replacement takes over the rank of another
// host. The lists therefore name processes, each of which leaves the file ROOT/members/NAME.process on its
// disk before its first step.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/log.h"
#include "base/result.h"

namespace gossamer {

class Group;

struct MemberList {
  std::uint64_t attempt = 0;  // see Manifest::attempt
  std::uint32_t view = 0;
  std::vector<PeerId> ranks = {};  // omits the members that are known to be exiting
  // Those whose disks may have or get newer state than the writer's. A finished run has none.
  std::map<PeerId, std::string> processes = {};
};

// What several lists say together.
struct MemberRecord {
  MemberList last;
  std::vector<PeerId> writers;  // of the lists of the last attempt; empty if there is no list

  void add(PeerId writer, const MemberList& list);
};

// The name differs from those of all other processes, in any job.
std::string process_name(const Group& group, PeerId peer);

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list);
// Also removes the files of the processes.
void remove_member_lists(const std::string& root);
// Skips damaged lists with a warning.
MemberRecord read_member_lists(const std::string& root, Log& log);

Result<> write_process_file(const std::string& root, const std::string& name);
// Returns the sorted names of the processes that have used `root`.
std::vector<std::string> read_process_files(const std::string& root);
// Removes the files of the processes that have had another rendezvous than `name`.
void remove_earlier_process_files(const std::string& root, const std::string& name);

}  // namespace gossamer
