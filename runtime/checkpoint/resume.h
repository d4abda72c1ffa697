// Selects and reads the checkpoint that a run resumes from.
//
// The run resumes exactly from the newest checkpoint that has the same configuration and whose files are all
// intact. If there is none, it resumes from the average of the readable models of the newest usable
// checkpoint. Files need to be readable on only one host. Asynchronous peers then continue at their own steps
// if they can. Otherwise, all continue at the newest step if they have shared their steps, or else at that of
// the slowest.
#pragma once

#include <optional>

#include "base/log.h"
#include "runtime/checkpoint/order.h"
#include "runtime/checkpoint/state_file.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"

namespace gossamer {

// Where a peer was when it saved. Begins the algorithm state of its file.
struct SavedPosition {
  std::uint64_t job_step = 0;     // the step of the job on that peer
  std::uint64_t own_step = 0;     // differs from that only if the peers share their steps
  std::uint64_t collectives = 0;  // that the program had completed

  void save(Writer& to) const;
  static SavedPosition load(Reader& from);
};

struct ResumePoint {
  Manifest manifest;
  bool same_config = false;  // same peers, processes and settings
  bool exact = false;        // `file` is this process's own, and its algorithm state is valid
  StateFile file;
  StateDict state;  // refers to `file` and `averaged`
  std::vector<AlignedBuffer<std::byte>> averaged;
  std::uint64_t newest_sequence = 0;   // unless `exact`: the largest Manifest::sequence on any host
  std::uint64_t step = manifest.step;  // unless `exact`: that of `file`, or 0 if only its model applies
  bool own_position = false;           // unless `exact`: this peer continues where it had saved `file`
  bool uneven = false;                 // other peers continue at other steps
};

// Whether the peers' optimizers have seen different gradients after `step` steps of the session's algorithm.
bool has_local_momentum(const ExchangeSession& session, std::uint64_t step);

// Collective. `run` describes the current run, with the identity of the run to resume from. Returns no value
// if no host has a checkpoint under `root`.
// Empty `settings` ask only for the averaged model, whatever data it was trained on.
// Errors: corrupt if no checkpoint is usable; invalid_argument if the data or the sharding differs.
Result<std::optional<ResumePoint>> find_resume_point(ExchangeSession& session, const LocalGroup& group,
                                                     const std::string& root, const Manifest& run, Log& log);

}  // namespace gossamer
