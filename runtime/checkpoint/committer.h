// Makes a written checkpoint durable while training continues. A checkpoint is committed once its manifest,
// the list of its files and their checksums, is on disk.
//
// A common checkpoint, which has files of all peers, uses a two-phase commit:
//   1. Every peer flushes its files on a background thread, and reports their checksums to the leader.
//   2. The leader writes the manifest and sends it to all peers, which store a copy and remove old files.
// A peer that saves independently, as in an elastic run, is its own leader and the only writer. If a peer is
// a node of several processes, local rank 0 reports the files of all of them.
//
// Only the leader decides whether a checkpoint is committed. Another peer can stop waiting for that decision,
// but must keep the files that it has reported until it learns the outcome. Messages may thus be late, and
// are matched by Manifest::sequence, which is unique among the common checkpoints of a session.
//
// Handles one checkpoint at a time: call submit(), and then poll_group() after each step, or wait(). Disk
// errors fail only the checkpoint, and appear in status(). A failed Result means that communication has
// failed.
//
// Not thread-safe. The background threads work on copies of their inputs.
#pragma once

#include <functional>
#include <future>
#include <map>
#include <memory>

#include "base/log.h"
#include "runtime/group/group.h"
#include "runtime/node/local_group.h"
#include "runtime/storage/state_file.h"

namespace gossamer {

struct CheckpointStatus {
  std::uint64_t step = 0;
  std::string error;  // empty if the checkpoint was committed
};

// Collective within the node. Returns `own` with the error of local rank 0, the only process that learns the
// outcome of a commit.
Result<CheckpointStatus> share_outcome(const LocalGroup& node, const CheckpointStatus& own);

class CheckpointCommitter {
 public:
  struct Job {
    std::string root;                  // the checkpoint directory
    std::uint32_t keep = 1;            // the number of checkpoints to retain
    Manifest manifest;                 // the file list is filled in at commit time
    std::uint64_t least_sequence = 0;  // lower bound for manifest.sequence, which is chosen if it is 0
    bool asynchronous = false;         // other peers may later save at earlier steps
    std::optional<SavingPeer> only_peer = {};  // this peer, if another looks after the rest of `root`
    PeerId leader = 0;
    std::vector<PeerId> writers;  // peers that must report a file; used by the leader only
  };

  // The files of a process, a peer or the whole checkpoint, or the reason why they are missing.
  struct Report {
    Manifest manifest;
    std::string error;

    // Adds the files of `other`, and keeps the first error.
    void merge(const Report& other);
    // Convert to and from a CommitReport of checkpoint.proto. Errors: corrupt.
    std::string pack() const;
    static Result<Report> unpack(std::string_view bytes);
  };

  // The references must outlive this object.
  CheckpointCommitter(Group& peers, const LocalGroup& node, Log& log)
      : peers_(peers), node_(node), log_(log) {}

  // Makes every call wait for the disk activity that it starts, so that the disk's speed has no effect on a
  // run in virtual time.
  void make_synchronous() { synchronous_ = true; }

  // Starts flushing and committing `file` in the background. REQUIRES: !busy().
  void submit(Job job, std::unique_ptr<StateFileWriter> file);

  // Makes the common checkpoint `sequence` fail with `reason`, because this peer will not submit its file.
  Result<> decline(PeerId leader, std::uint64_t sequence, const std::string& reason);
  // Stops waiting for the peers that have not confirmed the checkpoint, and makes it fail with their names.
  // REQUIRES: unconfirmed() && !flushing().
  void give_up();

  // Makes progress without blocking. Safe to call while the session waits.
  Result<> poll();
  // Like poll(), but also gathers the node's results. Collective within the local group.
  Result<> poll_group();
  // Blocks until busy() is false. Collective within the node. `expired` is polled once this process's
  // file is on disk, and ends the wait for the other peers.
  Result<CheckpointStatus> wait(const std::function<bool()>& expired = {});
  // Waits for local disk activity only.
  void join_threads();
  // Returns this process's file of the latest checkpoint, if that is the given one and has not failed.
  // REQUIRES: join_threads() has returned.
  std::optional<CheckpointFile> flushed_file(const std::string& root, std::uint64_t step) const;

  // `callback` receives the outcome of each checkpoint, on the thread that polls.
  void on_complete(std::function<void(const CheckpointStatus&)> callback) {
    on_complete_ = std::move(callback);
  }

  // Whether a checkpoint is being committed, or old ones are being removed.
  bool busy() const { return job_.has_value() || cleaning_.valid(); }
  // Whether a common checkpoint is in progress.
  bool unconfirmed() const { return job_ && !job_->manifest.independent_since; }
  // Whether the files of this peer are still on their way to its disk.
  bool flushing() const { return flushing_.valid(); }
  // The step of a checkpoint that the leader may commit without this process knowing. Its files must stay.
  std::optional<std::uint64_t> undecided_step() const {
    return undecided_ ? std::optional(undecided_->manifest.step) : std::nullopt;
  }
  // The last submitted checkpoint. An empty error means success only once busy() is false.
  const CheckpointStatus& status() const { return status_; }

 private:
  Result<> report_files();
  Result<> handle_messages();
  void apply_outcome();
  std::vector<PeerId> missing_writers() const;
  void commit(Report outcome);
  void commit_if_complete();
  void warn_of_failure(const std::string& error) const;
  void complete(Report outcome);

  Group& peers_;
  const LocalGroup& node_;
  Log& log_;
  bool synchronous_ = false;
  std::optional<Job> job_;         // the checkpoint in progress
  std::optional<Job> undecided_;   // a job that was reported to another peer, whose decision has not arrived
  std::optional<Report> outcome_;  // the leader's last decision; a failure may precede this peer's report
  std::shared_future<Report> flushing_;    // flushes this process's file; reset once that is reported
  std::shared_future<Report> last_flush_;  // the same, but kept for flushed_file()
  std::string last_root_;
  std::map<PeerId, Report> reports_;  // leader only: the files that each peer has flushed
  std::future<Report> committing_;    // leader only: writes the manifest
  std::future<void> cleaning_;        // removes old and uncommitted files
  CheckpointStatus status_;
  std::function<void(const CheckpointStatus&)> on_complete_;
};

}  // namespace gossamer
