#include "runtime/worker/node_planning.h"

#include <algorithm>

#include "runtime/session/exchange/planner.h"
#include "runtime/session/session.h"
#include "runtime/worker/messages.h"

namespace gossamer {

Result<> begin_plan(const LocalGroup& node, ExchangeSession& session) {
  Planner& planner = session.planner();
  if (!planner.needs_proposal()) return {};
  // The probes must not compete with another process's broadcast of the initial model.
  GOSSAMER_TRY(node.barrier());
  wire::WorkerMessage own;
  own.set_plan("");
  if (node.is_leader()) {
    GOSSAMER_TRY_ASSIGN(*own.mutable_plan(), planner.propose());
  }
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(node, own));
  return planner.adopt(leader.plan());
}

// A process whose slice arrives early waits for the others, which looks like computation. The shortest time
// is therefore the true one.
Result<> time_step_for_plan(const LocalGroup& node, ExchangeSession& session) {
  wire::WorkerMessage own;
  own.set_compute_seconds(session.planner().time_step());
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, own));
  const auto shortest = std::ranges::min_element(all, {}, &wire::WorkerMessage::compute_seconds);
  session.planner().set_compute_seconds(shortest->compute_seconds());
  return {};
}

// The sessions get the same inputs, unless a node fails when only some of its processes have sent their time.
Result<> confirm_plan(const LocalGroup& node, const ExchangeSession& session) {
  if (!node.elastic || session.exact_steps().in_exact_start()) return {};
  wire::WorkerMessage own;
  own.set_fragments(session.schedule().fragments);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, own));
  for (const wire::WorkerMessage& other : all)
    if (other.fragments() != own.fragments())
      return fail(Errc::invalid_argument,
                  "a node failed while the run was choosing its fragments; start the run again, or set "
                  "synchronization.fragments");
  return {};
}

}  // namespace gossamer
