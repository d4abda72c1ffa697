// Decides how a job starts: from which checkpoint, and which rank reads which file.
//
// A *run* is one training, which may take several *jobs* if it is interrupted. A *replica* is the state that
// one peer has saved. Each peer of a new job lists its checkpoint directory in an Inventory, and every peer
// calls plan_start() with all inventories. The function is pure, so they all get the same plan. Verifying a
// file means reading all of it, so the plan first names the files that it needs. The peers verify those,
// exchange their inventories again, and repeat. resume.h implements that loop.
//
// The plan is the first of these that is possible:
//   1. An exact resume from the newest checkpoint that has the same configuration and only intact files.
//   2. A resume from the average of the readable models of the newest usable checkpoint. Each file needs to
//      be readable on only one host. Asynchronous peers continue at their own steps if they can. Otherwise,
//      all continue at the newest step if they shared the job's steps, or else at that of the slowest.
//   3. A start from step 0, if there are no checkpoints.
//
// Unless `force_restart` is set, a job refuses to start if it might lose progress: when a newer checkpoint is
// damaged, or when an elastic run lacks the disk of one of its last members (member_list.h).
#pragma once

#include "runtime/storage/clean_exit.h"
#include "runtime/storage/inventory.h"

namespace gossamer {

// What the job does with the checkpoints that it finds.
enum class StartMode : std::uint8_t {
  continues,   // the job saves to the directory, and becomes the run that it finds there
  overwrites,  // likewise, but it discards a finished run
  reads,       // it takes the state, and remains a new run
  weights,     // it takes only the averaged model, whatever data that was trained on
};

struct StartRequest {
  CheckpointSource source;  // only a job that does not save there may name a single step
  StartMode mode = StartMode::continues;
  Manifest job;  // the configuration of this job, as it would appear in a manifest
  // Further values of job.settings that the job can adopt from a checkpoint.
  std::vector<std::map<std::string, std::string>> other_settings = {};
  bool exchanges_gradients = false;  // the algorithm averages gradients, so all replicas must be identical
  std::uint64_t exact_steps = 0;     // the number of initial steps that use all-reduce
  std::size_t min_peers = 0;         // membership.min_peers
  bool force_restart = false;        // membership.force_restart; that of any inventory counts too
  bool accepts_changed_job = false;  // checkpoint.accept_changed_job

  bool continues() const { return mode == StartMode::continues || mode == StartMode::overwrites; }
};

// What is known about one rank of the new job.
struct StartAnswer {
  std::string host;
  bool alive = false;
  std::optional<Inventory> inventory;  // the last one that has arrived; only a dead peer may have none
};
using StartAnswers = std::map<PeerId, StartAnswer>;  // of all ranks with which the job was launched

// The state that one peer has saved.
struct SavedReplica {
  PeerId peer = 0;
  std::uint64_t step = 0;             // Manifest::step
  std::uint64_t sequence = 0;         // Manifest::sequence
  std::vector<CheckpointFile> files;  // by local rank
  PeerId reader = 0;                  // the peer that provides it to the others
  SavedPosition position = {step, step};
  std::uint64_t id = step;  // a hash of the step and the files

  std::uint64_t job_step() const { return position.job_step; }
};

// How one rank resumes.
struct RankStart {
  SavedReplica source;     // provides the state that is not averaged, such as that of the optimizer
  bool receives = false;   // the rank cannot read `source`, and gets it from `source.reader`
  std::uint64_t step = 0;  // where it continues; 0 if it takes only the model
  double epoch = 0;
  bool own_position = false;  // an asynchronous peer continues where it had saved `source`
};

struct ResumePlan {
  Manifest manifest;                   // of the chosen checkpoint
  bool same_config = false;            // same peers, processes and settings
  bool exact = false;                  // every rank reads its own replica, whose algorithm state is valid
  bool uneven = false;                 // the ranks continue at different steps
  std::vector<SavedReplica> averaged;  // empty if each rank keeps the model of its source
  std::map<PeerId, RankStart> ranks;
};

struct StartPlan {
  // By rank and ID, the replicas that the plan assumes to be intact. Unless this is empty, nothing else is
  // final: the ranks must verify them, and answer again.
  std::map<PeerId, std::map<std::uint64_t, SavedReplica>> unverified;
  // Why the job must not start:
  //   invalid_argument  there are files of several runs, or the sharding differs
  //   corrupt           the newest checkpoint is unusable
  //   peer_gone         an absent peer may still be training, or a missing disk may have newer state
  std::optional<Error> refusal;
  std::vector<std::string> warnings;  // to be logged by one peer
  std::vector<std::string> notes;     // the same, at info level
  std::string run;                    // the ID of the run that the directory belongs to, if any
  std::uint64_t attempt = 0;          // the Manifest::attempt for an elastic job that continues it
  std::uint64_t newest_sequence = 0;  // the largest Manifest::sequence on any disk
  bool discards = false;              // the existing checkpoints are to be removed
  std::optional<ResumePlan> resume;   // no value if the job starts from step 0
  // The planned lengths of the loops that the script has left early, by unit; see kEarlyEndFile.
  std::map<std::string, std::uint64_t> ended_totals;
  // The processes of the job that has saved the checkpoint, if all of them have exited cleanly.
  std::vector<CleanExit> finished_job;
};

// REQUIRES: some peer is alive.
StartPlan plan_start(const StartRequest& request, const StartAnswers& answers);

// Whether the algorithm that wrote `saved` exchanged gradients instead of models.
bool exchanged_gradients(const Manifest& saved);

}  // namespace gossamer
