// Gives the sessions of a node one plan (runtime/plan/planner.h) and one agenda. Its processes
// share a link and apply one update rule, so they must not decide separately. All functions are collective in
// the node, which may consist of a single process.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "runtime/group/data_plane/vector.h"
#include "runtime/node/local_group.h"

namespace gossamer {

class ExchangeSession;

using EarlyProposal = std::optional<std::string>;  // an encoded plan

// Call before ExchangeSession::start(). If the job needs a plan, and the slices `model` differ between the
// nodes, the leaders measure their links now, so that the broadcast follows them.
Result<EarlyProposal> plan_initial_broadcast(const LocalGroup& node, ExchangeSession& session, Vector model);
// Call after ExchangeSession::start(). If the job needs a plan and has no `proposal`, the leaders measure
// their links. `model` returns this process's slice, and `compute_clock` is that of PlannedLoop. Both and
// `node` must stay valid during the session's steps.
Result<> begin_plan(const LocalGroup& node, ExchangeSession& session, EarlyProposal proposal,
                    std::function<Vector()> model, std::function<Time()> compute_clock);

// Call after each exact step of a run that has measured its links. Errors: invalid_argument if the processes
// have made different choices.
Result<> confirm_plan(const LocalGroup& node, const ExchangeSession& session);

// Call after each exchange, and when the node has joined a run. Makes the agenda final as far as `next_step`
// needs it, passes it from the leader to the other processes, and applies its fragments. Errors: those of
// AgendaDriver::begin_step() and Planner::follow_node().
//
// The same message carries `seconds`, the time of this process's computation in a step, if it is known. If
// the shares follow the agenda, the result is that time for the node.
Result<std::optional<double>> share_agenda(const LocalGroup& node, ExchangeSession& session,
                                           std::uint64_t next_step, std::optional<double> seconds = {});
// Call before ExchangeSession::finish(). The processes then serve the rounds of slower peers on their own, so
// this also makes the leader refuse further changes.
Result<> share_last_fragments(const LocalGroup& node, ExchangeSession& session);

}  // namespace gossamer
