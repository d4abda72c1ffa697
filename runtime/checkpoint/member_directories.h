// Tells a process that joins an elastic run from one of another job that differs only in where it saves.
//
// A script names its checkpoint directory after it has joined, and each rank may have its own. The members
// therefore remember the directory of every rank, and pass that list on with the training state.
#pragma once

#include <map>
#include <string>

#include "base/log.h"
#include "base/serial.h"
#include "runtime/session/group/group.h"

namespace gossamer {

// In all methods, an empty `directory` means that the process saves no checkpoints.
class MemberDirectories {
 public:
  // Call at the start of a job, whose members have no directories yet.
  void begin(const Group& group);
  // Collective among those members. Warns if their directories differ.
  Result<> share(Group& group, const std::string& directory, Log& log);
  // Records the ranks that have joined for the first time. Call it between steps.
  void poll(Group& group);

  void save(Writer& to) const;
  void load(Reader& from);
  // Call after load(), before the process takes a step. Further calls do nothing. Errors: version unless the
  // directory is that of the previous process with this rank. A new rank needs the directory of the others if
  // they have only one, or else checkpoints of `run`.
  Result<> check_joiner(Group& group, const std::string& directory, const std::string& run);
  bool checked() const { return checked_; }

 private:
  std::map<PeerId, std::string> paths_;  // absolute
  bool checked_ = true;
};

}  // namespace gossamer
