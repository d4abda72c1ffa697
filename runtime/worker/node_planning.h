// Gives the sessions of a node one plan (runtime/session/exchange/planner.h). Its processes share a link and
// apply one update rule, so they must not decide separately. All functions are collective in the node, which
// may consist of a single process.
#pragma once

#include "runtime/node/local_group.h"

namespace gossamer {

class ExchangeSession;

// Call after ExchangeSession::start(). If the job needs a plan, the leaders measure their links.
Result<> begin_plan(const LocalGroup& node, ExchangeSession& session);

// Call before the exchange of each step for which Planner::times_steps() is true.
Result<> time_step_for_plan(const LocalGroup& node, ExchangeSession& session);

// Call after that exchange. Errors: invalid_argument if the processes have chosen different fragments.
Result<> confirm_plan(const LocalGroup& node, const ExchangeSession& session);

}  // namespace gossamer
