// The layout of a checkpoint directory, and its commit and retention rules.
//
//   ROOT/500/peer-3.safetensors          the state of peer 3 after 500 steps (state_file.h)
//   ROOT/500/peer-3.local-1.safetensors  the same for local rank 1 of a multi-process peer
//   ROOT/500/manifest.json               lists all files with checksums; writing it commits the checkpoint
//   ROOT/500/peer-3.incomplete           exists until then, which tells a crash from a lost manifest
//   ROOT/507/manifest-3.json             commits a checkpoint that peer 3 of an elastic run saved alone
//   ROOT/members/3.json                  the members of an elastic run, as peer 3 last saw them
//   ROOT/members/NAME.process            a member that has used this disk (member_list.h)
//   ROOT/run-id                          the unfinished run that saves here (identity.h)
//
// Files that no manifest lists are ignored. Without a shared file system, each host has its own peers' files
// and a copy of the manifest, so any one host can restart the job.
#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/storage/job_description.h"

namespace gossamer {

struct CheckpointFile {
  PeerId peer = 0;
  std::uint32_t local_rank = 0;
  std::string name;
  std::uint64_t size = 0;  // bytes
  std::uint64_t hash = 0;  // XXH3-64
  friend bool operator==(const CheckpointFile&, const CheckpointFile&) = default;
};

// Describes a checkpoint, or one peer's part of it if the peers saved independently.
struct Manifest {
  std::string run = {};                 // a random ID, which the run keeps across restarts
  std::set<std::string> replaces = {};  // the other runs that had used the directory
  std::uint64_t step = 0;               // names the subdirectory; asynchronous peers may be at earlier steps
  // Orders checkpoints in time. Steps cannot, because they decrease when a run resumes from an older
  // checkpoint or with more peers. All checkpoints of one elastic run share a number, and so do its restarts.
  // A restart that missed the newest checkpoint therefore supersedes it only by reaching its step.
  std::uint64_t sequence = 0;
  // Identifies one start of an elastic job, and increases with each restart.
  std::uint64_t attempt = 0;
  double epoch = 0;
  std::string algorithm;
  std::uint32_t peers = 0;
  std::uint32_t local_world_size = 1;
  bool sharded = false;
  bool elastic = false;  // of the algorithm state, elastic runs save only the outer momentum
  // Those that the algorithm state depends on, by name. Compare them with find_changed_setting().
  std::map<std::string, std::string> settings;
  JobDescription description = {};
  std::vector<CheckpointFile> files;
  // Set if one peer saved independently. The state may be averaged with others saved after this step.
  std::optional<std::uint64_t> independent_since;
  // In an elastic run of an asynchronous algorithm: the members that were still training.
  std::set<PeerId> training = {};
  // Differs between the jobs of a run. The files of a node form a checkpoint only if one job has saved them.
  std::string job = {};
  // The length of the run's exact start, which its plan may have chosen.
  std::uint64_t exact_steps = 0;
  // Set if the run seemed to be diverging: the last step at which its model is taken to have been intact.
  std::optional<std::uint64_t> healthy_step = {};
  // Set if the distances between the models were growing without an alarm so far: the values that the
  // `healthy_step` of a later checkpoint may take.
  std::set<std::uint64_t> possible_healthy_steps = {};
  // Set in a run with fragments: the last step whose damage would have shown by now.
  std::optional<std::uint64_t> judged_step = {};
  // How many of the `peers` are kept for machines that join later. They are the highest ranks.
  std::uint32_t spare_ranks = 0;
  // The ranks of ExchangeSession::exclude(). An average of the saved models leaves them out.
  std::set<PeerId> excluded = {};

  // The number of peers that the user has asked for.
  std::uint32_t regular_peers() const { return peers - spare_ranks; }
  // Adds what another part of the checkpoint says about a divergence. The earlier steps prevail.
  void merge_healthy_step(const Manifest& other);
  const CheckpointFile* find(PeerId peer, std::size_t local_rank) const;
  friend bool operator==(const Manifest&, const Manifest&) = default;
};

std::string to_json(const Manifest& manifest);
// Ignores unknown fields. Errors: corrupt; those of check_checkpoint_version().
Result<Manifest> parse_manifest(std::string_view json);

// The checkpoint root inside a run's output directory.
std::string checkpoint_root(const std::string& output_dir);
std::string checkpoint_path(const std::string& root, std::uint64_t step, const std::string& file = {});
std::string incomplete_marker(PeerId peer);
// A process that saves the same step again must not overwrite its file, and takes the next `version`.
std::string state_file_name(PeerId peer, std::size_t local_rank, int version = 1);

// Restricts a function to the files of one peer. It looks those up by their names, because listing the
// directory of a step takes time in proportion to the number of peers.
struct SavingPeer {
  PeerId rank = 0;
  std::size_t processes = 1;
};

struct CheckpointListing {
  std::vector<Manifest> manifests;  // newest first; see order.h
  std::vector<Manifest> partial;    // independent checkpoints that lack the file of some local rank
  std::vector<std::string> errors;  // why checkpoints cannot be read, starting with that of `error_step`
  std::uint64_t error_step = 0;     // the highest step with an error; UINT64_MAX if the root has one
  bool empty() const { return manifests.empty() && errors.empty(); }
};
// Reads the manifests in `root`, which need not exist. Does not verify the state files. With `only_peer`,
// skips the checkpoints that other peers have saved alone.
CheckpointListing list_checkpoints(const std::string& root, std::optional<SavingPeer> only_peer = {});

// Where a job looks for checkpoints: in all steps of a checkpoint root, or in the directory of one step.
struct CheckpointSource {
  std::string path;
  bool is_step = false;

  // Interprets a path that the user has named, according to this host's disk. It may be a checkpoint root,
  // the output directory of a run, or one step, which may have been copied or renamed. A number next to
  // existing steps also counts as a step, although it is missing. Anything else is a root without
  // checkpoints.
  static CheckpointSource locate(const std::string& path);

  CheckpointListing list() const;
  // The directory with the files of `step`, with a trailing slash.
  std::string directory_of(std::uint64_t step) const;
  // The checkpoint root: `path` itself or, for a step, the directory that contains it.
  std::string root() const;
};

// Whether the last component of `path` is a number, like the name of a step. Does not access the disk.
bool has_step_name(const std::string& path);

// Commits a checkpoint whose files are on disk.
Result<> write_manifest(const std::string& root, const Manifest& manifest);

// Describes files that another peer may still commit, or is going to remove.
struct PendingFiles {
  std::optional<std::uint64_t> step = {};  // all files of this step, unless it has a common checkpoint
  std::optional<PeerId> unless_of = {};    // the files of all peers but this one
  std::optional<SavingPeer> only_peer =
      {};  // likewise, and even the checkpoints that they have committed alone
};

// Removes old checkpoints after the one at `step` has been committed. It keeps:
//   - the newest `keep` checkpoints, and the last file of each asynchronous peer (see last_positions());
//   - if one of those has a `healthy_step`, the checkpoint to go back to (see last_healthy());
//   - those that a later alarm may name (see needed_for_alarm());
//   - uncommitted files from `step` on, which may still be in progress, and the `pending` files;
//   - if `independent_peer` has saved alone: all uncommitted files of other peers, and all checkpoints after
//     `step`, which do not count towards `keep`.
// This function and the next never remove unrelated files. They ignore errors, because leftovers are
// harmless.
void prune_checkpoints(const std::string& root, std::size_t keep, std::uint64_t step,
                       std::optional<PeerId> independent_peer = {}, const PendingFiles& pending = {});
// Removes the files of `peer` at `step` that no manifest lists.
void remove_uncommitted_files(const std::string& root, std::uint64_t step, SavingPeer peer);

}  // namespace gossamer
