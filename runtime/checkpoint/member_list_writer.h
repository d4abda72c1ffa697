// Keeps this peer's list of the members of an elastic run on disk. The list tells a restart whose checkpoints
// it needs (member_list.h). `attempt` identifies this start of the job.
//
// It belongs to one session. Call all methods on the training thread.
#pragma once

#include <future>
#include <set>
#include <string>

#include "runtime/coordination/safepoint_driver.h"
#include "runtime/group/group.h"
#include "runtime/storage/member_list.h"

namespace gossamer {

class MemberListWriter {
 public:
  // How a member of an elastic run exits.
  struct Exit {
    bool run_finished = false;
    bool is_saved = false;           // this peer has committed a checkpoint of its last step
    std::set<PeerId> stopping = {};  // members that are about to stop, even if they have not announced a step
  };

  // The ranks from `regular_peers` on are spare ones. The references must outlive this object.
  MemberListWriter(Group& group, SafepointDriver& safepoints, std::size_t regular_peers, Log& log)
      : group_(group), safepoints_(safepoints), regular_peers_(regular_peers), log_(log) {}

  // Returns the current members, and those of their processes that have called write_process_file().
  MemberList list_members(std::uint64_t attempt) const;
  // Updates this peer's list in `root` in the background, if the members have changed.
  // REQUIRES: this process has called write_process_file() there.
  void record_members(const std::string& root, std::uint64_t attempt);
  // Removes this peer and the other exiting members from the list, and waits until it is on disk.
  void record_exit(const Exit& exit);

 private:
  bool receive_process_files();
  void write();

  Group& group_;
  SafepointDriver& safepoints_;
  const std::size_t regular_peers_;
  Log& log_;
  std::string root_;  // empty until record_members() is called
  MemberList list_;
  std::set<std::string> on_disk_;  // the processes that are known to have written their process file
  std::future<void> writing_;
};

}  // namespace gossamer
