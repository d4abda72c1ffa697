// What one peer knows about its checkpoint directory when a job starts. See start_plan.h for its use.
#pragma once

#include <map>

#include "base/serial.h"
#include "runtime/checkpoint/manifest.h"
#include "runtime/checkpoint/member_list.h"

namespace gossamer {

// In the directory of the last step: a line "RUN TOTAL UNIT" for the loops that the script has left early.
inline constexpr const char* kEarlyEndFile = "early-end";

// Where a peer was when it saved. Begins the algorithm state of its file.
struct SavedPosition {
  std::uint64_t job_step = 0;     // the step of the job on that peer
  std::uint64_t own_step = 0;     // differs from that only if the peers share their steps
  std::uint64_t collectives = 0;  // that the program had completed

  void save(Writer& to) const;
  static SavedPosition load(Reader& from);
};

struct Inventory {
  std::uint64_t time = 0;                              // milliseconds since 1970
  std::string unfinished_run;                          // see read_run_id()
  std::map<std::string, std::uint64_t> saved_steps;    // of the newest checkpoint, by run
  std::map<std::string, std::uint64_t> partial_steps;  // likewise for CheckpointListing::partial
  std::map<std::uint64_t, std::string> early_ends;     // the contents of kEarlyEndFile, by step
  std::vector<Manifest> manifests;                     // may omit those that another peer has reported
  std::string error;                                   // the first of CheckpointListing::errors
  std::uint64_t error_step = 0;                        // see CheckpointListing
  MemberRecord members;
  std::vector<std::string> processes;  // see read_process_files()
  // The replicas that the peer has verified, by SavedReplica::id. An empty error means that a file is absent.
  std::map<std::uint64_t, SavedPosition> intact;
  std::map<std::uint64_t, std::string> unreadable;
};

// Lists `root`, which need not exist, without opening any state file. Does not set the time.
Inventory read_inventory(const std::string& root, Log& log);

// The result is never empty, so it differs from what a collective returns for a dead peer.
std::string pack_inventory(const Inventory& inventory);
// Errors: corrupt.
Result<Inventory> unpack_inventory(std::string_view bytes);

}  // namespace gossamer
