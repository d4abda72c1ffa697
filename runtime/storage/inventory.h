// Describes the contents of one peer's checkpoint directory.
//
// Hosts need not share a file system, so no peer can decide alone how a job resumes. At the start, the peers
// all-gather their inventories, and each passes all of them to plan_start() (start_plan.h).
#pragma once

#include <map>

#include "base/state_archive.h"
#include "runtime/storage/manifest.h"
#include "runtime/storage/member_list.h"

namespace gossamer {

// A file in the last checkpoint of a script that has left its training loop early, as with early stopping.
// Each line "RUN TOTAL UNIT" gives the planned length of such a loop, which a restart must not continue.
inline constexpr const char* kEarlyEndFile = "early-end";

// The progress of a peer when it saved. It is stored with the algorithm state in its file.
struct SavedPosition {
  std::uint64_t job_step = 0;     // the step of the job, as that peer knew it
  std::uint64_t own_step = 0;     // the steps that it had computed; differs if peers share the job's steps
  std::uint64_t collectives = 0;  // the number of collective calls that the program had completed
  bool may_skip_steps = false;    // other peers would make up for steps that this one skips

  void save(const StateWriter& to) const;
  static Result<SavedPosition> load(const StateReader& from);  // Errors: corrupt.
};

struct Inventory {
  std::uint64_t time = 0;                            // the peer's clock, in milliseconds since 1970
  std::string unfinished_run;                        // the ID of the run that saves here, unless it finished
  std::map<std::string, std::uint64_t> saved_steps;  // the step of each run's newest checkpoint
  std::map<std::string, std::uint64_t> partial_steps;  // the same for those that lack a process of a node
  std::map<std::uint64_t, std::string> early_ends;     // the contents of kEarlyEndFile, by step
  std::vector<Manifest> manifests;                     // may omit those that another peer has reported
  std::string error;                                   // why the latest unreadable checkpoint is unreadable
  std::uint64_t error_step = 0;                        // the step of that checkpoint
  MemberRecord members;                                // the last members of an elastic run
  std::vector<std::string> processes;                  // the sorted names of the processes that saved here
  bool force_restart = false;                          // the peer's membership.force_restart
  std::string clean_exits;  // see read_clean_exits(); may be omitted if another peer has reported the same
  std::string refusals;     // see read_refusals()

  // The saved states whose checksums the peer has tried to verify, by SavedReplica::id.
  std::map<std::uint64_t, SavedPosition> intact;
  std::map<std::uint64_t, std::string> unreadable;  // the error, which is empty if a file is merely absent
};

// Lists `source`, which need not exist, without opening any state file. Does not set the time.
Inventory read_inventory(const CheckpointSource& source, Log& log);

// Returns a CheckpointInventory of inventory.proto. It is never empty, so it differs from what a collective
// returns for a dead peer.
std::string pack_inventory(const Inventory& inventory);
// Errors: corrupt.
Result<Inventory> unpack_inventory(std::string_view bytes);

}  // namespace gossamer
