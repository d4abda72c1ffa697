// Keeps a process from joining the wrong elastic run. Two jobs may have the same config and rendezvous
// address, and differ only in their checkpoint directories.
//
// A script names its checkpoint directory after it has joined, and each rank may have its own. The members
// therefore remember the directory of every rank, and pass that list on with the training state. The joining
// process compares its own directory with the list.
//
// Not thread-safe.
#pragma once

#include <map>
#include <string>

#include "base/log.h"
#include "runtime/group/group.h"

namespace gossamer {

// In all methods, an empty `directory` means that the process saves no checkpoints.
class MemberDirectories {
 public:
  // Call at the start of a job, whose members have no directories yet.
  void begin(const Group& group);
  // Collective among those members. Warns if their directories differ.
  Result<> share(Group& group, const std::string& directory, Log& log);
  // Records the directories of ranks that have joined for the first time. Call it between steps.
  // Skips malformed messages with a warning.
  void poll(Group& group, Log& log);

  // The directories by rank. A member sends them to a joining process, which passes them to load().
  const std::map<PeerId, std::string>& paths() const { return paths_; }
  void load(std::map<PeerId, std::string> paths);
  // Call after load(), before the process takes a step. Further calls do nothing. Errors: version unless the
  // directory is that of the previous process with this rank. A new rank needs the directory of the others if
  // they have only one, or else checkpoints of `run`.
  Result<> check_joiner(Group& group, const std::string& directory, const std::string& run);
  // False from load() until check_joiner() has succeeded.
  bool checked() const { return checked_; }

 private:
  std::map<PeerId, std::string> paths_;  // absolute
  bool checked_ = true;
};

}  // namespace gossamer
