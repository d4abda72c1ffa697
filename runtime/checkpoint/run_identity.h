// Knows which run this process belongs to, so that neither the checkpoints nor the processes of different
// runs get mixed up.
//
//   - A "job" is one launch of the processes. Its rendezvous gives it a random ID.
//   - A "run" is one training from the first step to the last. It has the ID of its first job, and later jobs
//     take that over when they resume its checkpoints.
//   - An "attempt" is a period in which an elastic run has members. The next one begins with a new job, or
//     when surviving processes form the run again. Later attempts have higher numbers.
//
// A process begins with create(). It replaces that identity with continue_run() if it resumes from
// checkpoints, or with load() if it joins a run in progress. It also leaves marker files in its checkpoint
// directory, by which the next job recognizes the run and the disks of its members.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "runtime/checkpoint/job_checker.h"
#include "runtime/checkpoint/member_directories.h"
#include "runtime/checkpoint/start_plan.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class CheckpointDirectory;
class LifeCycle;
class RunConnection;

namespace wire {
class TrainingStateHeader;
}

class RunIdentity {
 public:
  // The references must outlive this object.
  RunIdentity(WorkerEnv env, const LifeCycle& life, const RunConnection& connection,
              const CheckpointDirectory& directory)
      : env_(env), life_(life), connection_(connection), directory_(directory), job_(env, life, connection) {}

  // Knows what the run trains, and on which data.
  JobChecker& job() { return job_; }
  const JobChecker& job() const { return job_; }
  const std::string& run_id() const { return run_id_; }
  const std::string& job_id() const { return job_id_; }
  std::uint64_t attempt() const { return attempt_; }
  // The Manifest::sequence that all peers of an elastic run give their checkpoints, even though their disks
  // may have different histories. 0 if unknown.
  std::uint64_t sequence() const { return sequence_; }
  // Tells this process from the others of its job.
  std::uint64_t process_number() const;
  // The ranks that were present at the job's rendezvous.
  const std::vector<PeerId>& launched_ranks() const { return launched_ranks_; }

  // Establishing the identity.

  // Collective within a node, after the rendezvous. Makes this job a new run.
  Result<> create();
  // Collective, when an elastic job starts. Agrees on the number of its attempt. Errors: evicted.
  Result<> begin_attempt();
  // Call when this process has formed the run again.
  void next_attempt() { ++attempt_; }
  // Takes over the run that `plan` has found on the disks, if any. Call it once the step has been restored.
  void continue_run(const StartPlan& plan);
  // These transfer the identity from a member to a joining peer. Errors: version if this process has already
  // trained in another run.
  void save(wire::TrainingStateHeader& header) const;
  Result<> load(const wire::TrainingStateHeader& header);

  // Keeping runs apart.

  // Collective, after claiming a checkpoint directory. The initial members of an elastic run tell each other
  // theirs, because two jobs may differ in nothing else.
  Result<> share_directory();
  // Call once the checkpoint directory is final. Errors: version if this process has joined a run in which
  // its rank saves elsewhere, and so belongs to another job.
  Result<> check_job();
  // Whether this process has yet to pass check_job(), or has failed it.
  bool may_be_foreign() const;
  // For a process that has joined at `job_step`, and so cannot resume from `directory`. Warns if that has a
  // later checkpoint. Errors: invalid_argument if it has checkpoints of another run.
  Result<> check_joiner_directory(const std::string& directory, std::uint64_t job_step) const;
  // Whether `directory` has checkpoints of another run.
  bool has_other_run(const std::string& directory) const;

  // Marker files. Only local rank 0 writes them, and a failed write is only logged.

  // Call between steps. Marks the run as unfinished, and learns the directories of new members.
  void poll();
  // Marks `directory` as the disk of this member of an elastic run.
  void mark_disk(const std::string& directory);
  // Call for every new session, in which this process counts as a new member and must mark its disk again.
  void session_opened();
  // Makes mark_finished() also cover the marker that an earlier job has left in the checkpoint directory.
  void inherit_run_marker();
  // Removes the marker of the unfinished run, and the checkpoint directory in `output_dir` if that is empty.
  void mark_finished(const std::string& output_dir) const;

 private:
  bool tracks_directories() const;
  void mark_unfinished();

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  const CheckpointDirectory& directory_;

  JobChecker job_;
  std::string run_id_;
  std::string job_id_;
  std::uint64_t attempt_ = 0;
  std::uint64_t sequence_ = 0;
  std::vector<PeerId> launched_ranks_;
  MemberDirectories member_directories_;
  std::string run_marker_dir_;   // where the run is marked as unfinished
  std::string disk_marker_dir_;  // where mark_disk() has written in this session
};

}  // namespace gossamer
