#include "runtime/coordination/node_planning.h"

#include <algorithm>

#include "runtime/coordination/messages.h"
#include "runtime/plan/agenda/agenda_driver.h"
#include "runtime/plan/plan_message.h"
#include "runtime/plan/planner.h"
#include "runtime/session/session.h"

namespace gossamer {
namespace {

// A process whose slice arrives early waits for the others, which looks like computation. The shortest time
// is therefore the true one.
Result<double> shortest_time_in_node(const LocalGroup& node, double seconds) {
  wire::WorkerMessage own;
  own.set_compute_seconds(seconds);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, own));
  return std::ranges::min_element(all, {}, &wire::WorkerMessage::compute_seconds)->compute_seconds();
}

// The leaders measure their links. Returns the plan that this node's leader proposes.
Result<std::string> propose_in_node(const LocalGroup& node, Planner& planner) {
  // The probes must not compete with another process's transfer of the initial model.
  GOSSAMER_TRY(node.barrier());
  wire::WorkerMessage own;
  own.set_plan("");
  if (node.is_leader()) {
    GOSSAMER_TRY_ASSIGN(*own.mutable_plan(), planner.propose());
  }
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(node, own));
  return leader.plan();
}

// Returns the shortest `seconds` of all processes, as in shortest_time_in_node(), or 0 if one has none.
Result<double> relay_agenda(const LocalGroup& node, ExchangeSession& session, double seconds) {
  Planner& planner = session.planner();
  wire::WorkerMessage own;
  wire::NodeStep& step = *own.mutable_node_step();
  step.set_seconds(seconds);
  const SliceReport slice = planner.report_to_node();
  step.set_distance(slice.distance);
  step.set_first_fragments(slice.first_fragments);
  if (node.is_leader()) {
    if (const std::optional<std::string> news = session.agenda().take_news_for_node()) step.set_agenda(*news);
  }
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, own));

  const wire::NodeStep& of_leader = all.front().node_step();
  if (!node.is_leader() && of_leader.has_agenda())
    GOSSAMER_TRY(session.agenda().follow_leader(of_leader.agenda()));
  std::vector<SliceReport> slices;
  for (const wire::WorkerMessage& message : all) {
    slices.push_back({message.node_step().distance(), message.node_step().first_fragments()});
    seconds = std::min(seconds, message.node_step().seconds());
  }
  if (planner.follows_agenda()) GOSSAMER_TRY(planner.follow_node(slices));
  return seconds;
}

}  // namespace

// An elastic run cannot lose its first peer until the broadcast has ended, so nothing else should precede
// that.
Result<EarlyProposal> plan_initial_broadcast(const LocalGroup& node, ExchangeSession& session, Vector model) {
  Planner& planner = session.planner();
  if (!planner.needs_proposal() || !planner.adapts_to_slow_links()) return EarlyProposal();
  GOSSAMER_TRY_ASSIGN(const bool is_common, node.agree(session.has_common_model(model)));
  const std::string own = is_common ? "" : "differs";
  GOSSAMER_TRY_ASSIGN(const auto slices, node.all_gather(own));
  if (std::ranges::all_of(slices, &std::string::empty)) return EarlyProposal();
  GOSSAMER_TRY_ASSIGN(std::string proposal, propose_in_node(node, planner));
  GOSSAMER_TRY(planner.order_collectives(proposal));
  return EarlyProposal(std::move(proposal));
}

Result<> begin_plan(const LocalGroup& node, ExchangeSession& session, EarlyProposal proposal,
                    std::function<Vector()> model, std::function<Time()> compute_clock) {
  Planner& planner = session.planner();
  // The processes of an elastic node learn of each other's evictions only at the end of a step. Until then,
  // they must make the same calls, so the kind of the step must not change.
  if (node.elastic) model = nullptr;
  planner.attach({.compute_clock = std::move(compute_clock),
                  .share_time = [&node](double seconds) { return shortest_time_in_node(node, seconds); },
                  .model = std::move(model)});
  if (!planner.needs_proposal()) return {};
  if (!proposal) {
    GOSSAMER_TRY_ASSIGN(proposal, propose_in_node(node, planner));
  }
  return planner.adopt(*proposal);
}

// The sessions get the same inputs, unless a node fails when only some of its processes have sent their time.
Result<> confirm_plan(const LocalGroup& node, const ExchangeSession& session) {
  if (!node.elastic) return {};
  const Planner& planner = session.planner();
  wire::WorkerMessage own;
  own.set_plan(encode_plan({.choices = planner.plan().choices, .is_final = !planner.times_steps()}));
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, own));
  for (const wire::WorkerMessage& other : all)
    if (other.plan() != own.plan())
      return fail(Errc::invalid_argument,
                  "a node failed while the run was making its plan; start the run again");
  return {};
}

Result<std::optional<double>> share_agenda(const LocalGroup& node, ExchangeSession& session,
                                           std::uint64_t next_step, std::optional<double> seconds) {
  GOSSAMER_TRY(session.agenda().begin_step(next_step));
  const bool has_agenda = session.planner().follows_agenda() || session.agenda().follows_steps();
  if (node.size == 1 || !has_agenda) return seconds;
  GOSSAMER_TRY_ASSIGN(const double shortest, relay_agenda(node, session, seconds.value_or(0)));
  return shortest > 0 ? std::optional(shortest) : std::nullopt;
}

Result<> share_last_fragments(const LocalGroup& node, ExchangeSession& session) {
  if (node.size == 1 || !session.planner().follows_agenda()) return {};
  GOSSAMER_TRY(node.agree(session.planner().stop_changes()));
  GOSSAMER_TRY(relay_agenda(node, session, /*seconds=*/0));
  return {};
}

}  // namespace gossamer
