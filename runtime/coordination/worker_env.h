// The surroundings of a training process, which stay the same for its whole life.
//
// Each part of a Worker keeps a copy. It holds no training state: a part that needs another one receives it
// as an argument of its constructor.
#pragma once

#include "base/clock.h"
#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/node/local_group.h"

namespace gossamer {

struct WorkerEnv {
  const RunConfig& config;
  const LocalGroup& node;  // the processes that form this peer; usually only this one
  const Clock& clock;
  Log& log;

  // Whether peers may leave and join while the run continues.
  bool elastic() const { return config.membership.mode == MembershipMode::elastic; }
};

}  // namespace gossamer
