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
  std::uint64_t attempt = 0;       // see Manifest::attempt
  std::uint32_t view = 0;          // increases with each membership change of that attempt
  std::vector<PeerId> ranks = {};  // omits the members that are known to be exiting
  // The names of the processes whose disks may have or get newer state than the writer's, by rank. Omits the
  // spare ranks that have stopped together with the writer, and is empty once the run has finished.
  std::map<PeerId, std::string> processes = {};
};

// Combines the lists of several peers.
struct MemberRecord {
  MemberList last;              // the newest known membership
  std::vector<PeerId> writers;  // the peers that wrote a list in the last attempt; empty if none did

  void add(PeerId writer, const MemberList& list);
};

// Returns a name for the process that now has the rank `peer`. It is unique across all jobs.
std::string process_name(const Group& group, PeerId peer);

Result<> write_member_list(const std::string& root, PeerId writer, const MemberList& list);
// Also removes the files of the processes.
void remove_member_lists(const std::string& root);
// Skips damaged lists with a warning.
MemberRecord read_member_lists(const std::string& root, Log& log);

// Records that the process `name` saves to `root`. Errors: io.
Result<> write_process_file(const std::string& root, const std::string& name);
bool has_process_file(const std::string& root, const std::string& name);
// Returns the sorted names of the processes that have used `root`.
std::vector<std::string> read_process_files(const std::string& root);
// Removes the files of the processes that belong to another job than the process `name`.
void remove_earlier_process_files(const std::string& root, const std::string& name);

}  // namespace gossamer
