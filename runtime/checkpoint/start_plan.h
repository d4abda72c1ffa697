// Decides from the inventories of all peers how a job starts. Does no I/O.
//
// The run resumes exactly from the newest checkpoint that has the same configuration and whose files are all
// intact. If there is none, it resumes from the average of the readable models of the newest usable
// checkpoint. Files need to be readable on only one host. Asynchronous peers then continue at their own steps
// if they can. Otherwise, all continue at the newest step if they have shared their steps, or else at that of
// the slowest.
//
// A job passes over a damaged checkpoint only with `force_restart`. An elastic run may have newer ones
// elsewhere, so it also needs the disks of all its last members (member_list.h).
#pragma once

#include "runtime/checkpoint/inventory.h"

namespace gossamer {

enum class StartMode : std::uint8_t {
  continues,   // the job saves to the directory, and becomes the run that it finds there
  overwrites,  // likewise, but it discards a finished run
  reads,       // it takes the state, and remains a new run
  weights,     // it takes only the averaged model, whatever data that was trained on
};

struct StartRequest {
  std::string root;
  StartMode mode = StartMode::continues;
  Manifest job;  // as this job would write it
  bool exchanges_gradients = false;
  std::uint64_t exact_steps = 0;
  std::size_t min_peers = 0;  // this field and the next are the membership settings
  bool force_restart = false;

  bool continues() const { return mode == StartMode::continues || mode == StartMode::overwrites; }
};

struct StartAnswer {
  std::string host;
  bool alive = false;
  std::optional<Inventory> inventory;  // the last one that has arrived; only a dead peer may have none
};
using StartAnswers = std::map<PeerId, StartAnswer>;  // of all ranks with which the job was launched

// The state that one peer has saved.
struct SavedReplica {
  PeerId peer = 0;
  std::uint64_t step = 0, sequence = 0;  // of its manifest
  std::vector<CheckpointFile> files;     // by local rank
  PeerId reader = 0;                     // the peer that provides it to the others
  SavedPosition position = {step, step};
  std::uint64_t id = step;  // a hash of the step and the files

  std::uint64_t job_step() const { return position.job_step; }
};

struct RankStart {
  SavedReplica source;     // of the state that is not averaged
  bool receives = false;   // the rank cannot read `source` itself
  std::uint64_t step = 0;  // 0 if only the model applies
  double epoch = 0;
  bool own_position = false;  // an asynchronous peer continues where it had saved `source`
};

struct ResumePlan {
  Manifest manifest;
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
  // invalid_argument if there are several runs, or the data or the sharding differs; corrupt if the newest
  // checkpoint is unusable; peer_gone if an absent peer may still be training, or a dead peer or a missing
  // disk may have newer state.
  std::optional<Error> refusal;
  std::vector<std::string> warnings, notes;
  std::string run;                                    // that the directory belongs to, if any
  std::uint64_t attempt = 0;                          // of an elastic job that continues it
  std::uint64_t newest_sequence = 0;                  // on any disk
  bool discards = false;                              // the checkpoints are to be removed
  std::optional<ResumePlan> resume;                   // no value if the job starts from step 0
  std::map<std::string, std::uint64_t> ended_totals;  // by unit; see kEarlyEndFile
};

// REQUIRES: some peer is alive.
StartPlan plan_start(const StartRequest& request, const StartAnswers& answers);

// Whether the algorithm that wrote `saved` exchanged gradients instead of models.
bool exchanged_gradients(const Manifest& saved);

}  // namespace gossamer
