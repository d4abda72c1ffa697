// Gathers the inventories of a starting job, and reads the state that plan_start() chooses from them.
#pragma once

#include "runtime/checkpoint/start_plan.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"
#include "runtime/storage/state_file.h"

namespace gossamer {

// The state with which one process resumes.
struct ResumePoint : ResumePlan {
  RankStart own;
  StateFile file;   // of `own.source`
  StateDict state;  // refers to `file` and `buffers`
  std::vector<AlignedBuffer<std::byte>> buffers;
};

struct PreparedStart {
  StartPlan plan;
  std::optional<ResumePoint> point;  // if the plan resumes
};

// Whether the peers' optimizers have seen different gradients after `step` steps of the session's algorithm.
bool has_local_momentum(const ExchangeSession& session, std::uint64_t step);

// Collective. Changes neither the disk nor the session, so it can be repeated. All processes pass the same
// `launched` ranks, and get the same plan. Errors: StartPlan::refusal; evicted; corrupt if the saved models
// cannot be averaged.
Result<PreparedStart> prepare_start(ExchangeSession& session, const LocalGroup& node,
                                    const StartRequest& request, std::span<const PeerId> launched,
                                    const Clock& clock, Log& log);

}  // namespace gossamer
