// Tells the checkpoints of different runs apart.
//
// A run gets a random identity at its first start, and keeps it when it resumes. The identity is in every
// manifest and, to cover the time before the first checkpoint, in ROOT/run-id. A run that saves to a
// directory without resuming from it replaces the runs that it finds there. Any other mixture of runs is an
// error, because only the user knows which one the job continues.
#pragma once

#include <string>

#include "runtime/storage/manifest.h"

namespace gossamer {

// Creates `root` and records that `run` saves there.
Result<> write_run_id(const std::string& root, const std::string& run);
void remove_run_id(const std::string& root);
// Returns the run that has saved to `root`, or has begun to, and has not finished. Empty if there is none.
std::string read_run_id(const std::string& root);
inline bool has_run_id(const std::string& root) { return !read_run_id(root).empty(); }

// Sets the fields of a new manifest that depend on the contents of `root`: `replaces`, and `sequence` if it
// is 0. That becomes at least `least_sequence`. For `only_peer`, see list_checkpoints().
void place_manifest(const std::string& root, Manifest& manifest, std::uint64_t least_sequence,
                    std::optional<SavingPeer> only_peer);

// For a peer that joins `run` in progress. Errors: invalid_argument if `root` has checkpoints of another run.
Result<> check_run_id(const std::string& root, const std::string& run);

}  // namespace gossamer
