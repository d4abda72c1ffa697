#include "runtime/plan/plan_message.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/message.h"
#include "gossip/algorithms.h"
#include "gossip/fragment_schedule.h"
#include "runtime/group/link_model.h"
#include "runtime/plan/plan.pb.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

bool is_valid_time(double seconds) { return std::isfinite(seconds) && seconds >= 0; }

bool is_valid_count(std::uint32_t fragments) {
  return std::has_single_bit(fragments) && fragments <= FragmentSchedule::kMaxGradualCount;
}

void write_overlap(const OverlapFacts& facts, wire::PlanMessage::Overlap& to) {
  to.set_links(static_cast<std::uint32_t>(facts.links));
  to.set_blocking_transfer(facts.blocking.transfer);
  to.set_blocking_latency(facts.blocking.latency);
  to.set_delayed_transfer(facts.delayed.transfer);
  to.set_delayed_latency(facts.delayed.latency);
  to.set_steps(facts.times.steps);
  to.set_shortest(facts.times.shortest);
  to.set_sum_of_slowest(facts.times.sum_of_slowest);
  to.set_slowest_of_means(facts.times.slowest_of_means);
}

std::optional<OverlapFacts> read_overlap(const wire::PlanMessage::Overlap& from) {
  if (from.links() > static_cast<std::uint32_t>(OverlapFacts::Links::closed_ports)) return std::nullopt;
  for (const double time :
       {from.blocking_transfer(), from.blocking_latency(), from.delayed_transfer(), from.delayed_latency(),
        from.shortest(), from.sum_of_slowest(), from.slowest_of_means()})
    if (!is_valid_time(time)) return std::nullopt;
  return OverlapFacts{.links = static_cast<OverlapFacts::Links>(from.links()),
                      .blocking = {.transfer = from.blocking_transfer(), .latency = from.blocking_latency()},
                      .delayed = {.transfer = from.delayed_transfer(), .latency = from.delayed_latency()},
                      .times = {.steps = from.steps(),
                                .shortest = from.shortest(),
                                .sum_of_slowest = from.sum_of_slowest(),
                                .slowest_of_means = from.slowest_of_means()}};
}

bool is_valid_plan(const ExchangePlan& plan) {
  const NetworkCosts& network = plan.measured.network;
  for (const ProbedLink& link : network.links)
    if (!is_valid_time(link.latency) || !(link.throughput > 0)) return false;
  for (const double time : {network.exchange.transfer, network.exchange.latency, network.exact_step_seconds})
    if (!is_valid_time(time)) return false;
  if (!std::ranges::all_of(plan.measured.steps, is_valid_time, &TimedStep::seconds)) return false;
  const PlanChoices& choices = plan.choices;
  if (!is_valid_order(network.best_order) || !is_valid_order(choices.order)) return false;
  if (const auto limit = choices.max_fragments;
      limit && (!is_valid_count(*limit) || *limit < choices.fragments))
    return false;
  if (choices != with_overlap(choices, choices.blocks)) return false;
  for (const FragmentChange& change : plan.changes)
    if (change.count > choices.max_fragments.value_or(0)) return false;
  return choices.exact_steps.value_or(0) <= kTunedExactSteps && is_valid_count(choices.fragments);
}

std::optional<std::vector<FragmentChange>> read_changes(const wire::FragmentChanges& from) {
  std::vector<FragmentChange> changes;
  for (const wire::FragmentChanges::Change& entry : from.entries()) {
    const std::optional<FragmentChange> change = read_change(entry);
    if (!change || (!changes.empty() && change->round <= changes.back().round)) return std::nullopt;
    changes.push_back(*change);
  }
  return changes;
}

}  // namespace

void write_change(const FragmentChange& change, wire::FragmentChanges::Change& to) {
  to.set_round(change.round);
  to.set_count(change.count);
  to.set_cause(static_cast<std::uint32_t>(change.cause));
}

void write_change(const ShareChange& change, wire::ShareChanges::Change& to) {
  to.set_step(change.step);
  to.set_nominal(change.nominal);
  to.mutable_counts()->Add(change.counts.begin(), change.counts.end());
  if (change.missed_since) to.set_missed_since(*change.missed_since);
  to.set_cause(static_cast<std::uint32_t>(change.cause));
}

std::optional<FragmentChange> read_change(const wire::FragmentChanges::Change& from) {
  if (from.round() == 0 || from.round() % FragmentSchedule::kRoundsPerDoubling != 0) return std::nullopt;
  if (!is_valid_count(from.count()) ||
      from.cause() > static_cast<std::uint32_t>(FragmentChange::Cause::replay))
    return std::nullopt;
  return FragmentChange{from.round(), from.count(), static_cast<FragmentChange::Cause>(from.cause())};
}

std::optional<ShareChange> read_change(const wire::ShareChanges::Change& from) {
  if (from.nominal() > BalanceOptions::kMaxNominalCount || from.missed_since() > from.step() ||
      from.cause() > static_cast<std::uint32_t>(ShareChange::Cause::membership))
    return std::nullopt;
  ShareChange change{.step = from.step(),
                     .nominal = from.nominal(),
                     .counts = {from.counts().begin(), from.counts().end()},
                     .cause = static_cast<ShareChange::Cause>(from.cause())};
  if (from.has_missed_since()) change.missed_since = from.missed_since();
  if (change.total() == 0 || change.total() > 2 * change.counts.size() * change.nominal) return std::nullopt;
  return change;
}

std::string encode_shares(const std::vector<ShareChange>& changes) {
  wire::ShareChanges message;
  for (const ShareChange& change : changes) write_change(change, *message.add_entries());
  return message.SerializeAsString();
}

std::optional<std::vector<ShareChange>> decode_shares(std::string_view bytes) {
  const auto message = parse_message<wire::ShareChanges>(bytes);
  if (!message) return std::nullopt;
  std::vector<ShareChange> changes;
  for (const wire::ShareChanges::Change& entry : message->entries()) {
    std::optional<ShareChange> change = read_change(entry);
    if (!change || (!changes.empty() && change->step <= changes.back().step)) return std::nullopt;
    changes.push_back(std::move(*change));
  }
  return changes;
}

std::string encode_plan(const ExchangePlan& plan) {
  wire::PlanMessage message;
  const NetworkCosts& network = plan.measured.network;
  for (const ProbedLink& link : network.links) {
    wire::PlanMessage::Link& added = *message.add_links();
    added.set_sender(link.from);
    added.set_receiver(link.to);
    added.set_latency(link.latency);
    added.set_throughput(link.throughput);
    added.set_is_lower_bound(link.is_lower_bound);
  }
  for (const PeerId rank : network.best_order) message.add_best_order(rank);
  message.set_exchange_transfer(network.exchange.transfer);
  message.set_exchange_latency(network.exchange.latency);
  message.set_exact_step_seconds(network.exact_step_seconds);
  for (const TimedStep& step : plan.measured.steps) {
    wire::PlanMessage::Step& added = *message.add_steps();
    added.set_earlier_steps(step.earlier_steps);
    added.set_seconds(step.seconds);
    added.set_can_gossip(step.can_gossip);
  }
  message.set_lacks_peers(plan.measured.lacks_peers);
  if (plan.measured.overlap.links != OverlapFacts::Links::unknown)
    write_overlap(plan.measured.overlap, *message.mutable_overlap());

  const PlanChoices& choices = plan.choices;
  if (choices.exact_steps) message.set_exact_steps(*choices.exact_steps);
  message.set_exact_bf16(choices.exact_bf16);
  for (const PeerId rank : choices.order) message.add_order(rank);
  if (choices.fragments > 1) message.set_fragments(choices.fragments);
  if (choices.max_fragments) message.set_max_fragments(*choices.max_fragments);
  for (const FragmentChange& change : plan.changes)
    write_change(change, *message.mutable_changes()->add_entries());
  if (choices.blocks) message.set_blocks(*choices.blocks);
  message.set_keeps_first_rule(choices.keeps_first_rule);
  message.set_is_final(plan.is_final);
  return message.SerializeAsString();
}

Result<ExchangePlan> decode_plan(std::string_view bytes) {
  constexpr const char* kMalformed = "the plan of a peer or a checkpoint is malformed";
  const auto message = parse_message<wire::PlanMessage>(bytes);
  if (!message) return fail(Errc::corrupt, kMalformed);
  ExchangePlan plan{.is_final = message->is_final()};
  NetworkCosts& network = plan.measured.network;
  for (const wire::PlanMessage::Link& link : message->links())
    network.links.push_back(
        {link.sender(), link.receiver(), link.latency(), link.throughput(), link.is_lower_bound()});
  network.best_order.assign(message->best_order().begin(), message->best_order().end());
  network.exchange = {.transfer = message->exchange_transfer(), .latency = message->exchange_latency()};
  network.exact_step_seconds = message->exact_step_seconds();
  for (const wire::PlanMessage::Step& step : message->steps())
    plan.measured.steps.push_back({step.earlier_steps(), step.seconds(), step.can_gossip()});
  plan.measured.lacks_peers = message->lacks_peers();
  const std::optional<OverlapFacts> overlap = read_overlap(message->overlap());
  if (!overlap) return fail(Errc::corrupt, kMalformed);
  plan.measured.overlap = *overlap;

  PlanChoices& choices = plan.choices;
  if (message->has_exact_steps()) choices.exact_steps = message->exact_steps();
  choices.exact_bf16 = message->exact_bf16();
  choices.order.assign(message->order().begin(), message->order().end());
  if (message->has_fragments()) choices.fragments = message->fragments();
  if (message->has_max_fragments()) choices.max_fragments = message->max_fragments();
  if (message->has_blocks()) choices.blocks = message->blocks();
  choices.keeps_first_rule = message->keeps_first_rule();
  auto changes = read_changes(message->changes());
  if (!changes) return fail(Errc::corrupt, kMalformed);
  plan.changes = std::move(*changes);
  if (!is_valid_plan(plan)) return fail(Errc::corrupt, kMalformed);
  return plan;
}

// The other choices need no check, because apply_choices() ignores them unless the settings leave them open.
Result<> check_plan(const ExchangeOptions& settings, const ExchangePlan& plan) {
  const auto reject = [](std::string_view problem) {
    return fail(Errc::corrupt, fmt::format("the plan of a peer or a checkpoint {}; use the same settings and "
                                           "the same release of Gossamer on all peers",
                                           problem));
  };
  if (plan.choices.max_fragments && !settings.open.fragments)
    return reject("changes the number of fragments, which this peer's settings fix");

  const std::size_t peers = settings.topology.peers;
  const NetworkCosts& network = plan.measured.network;
  for (const std::vector<PeerId>* const order : {&plan.choices.order, &network.best_order}) {
    if (order->empty()) continue;
    if (settings.topology.schedule != family_spec("matchings", peers).schedule)
      return reject("reorders the peers, which this peer's graph does not allow");
    if (order->size() != peers)
      return reject(fmt::format("orders {} peers instead of {}", order->size(), peers));
  }
  for (const ProbedLink& link : network.links)
    if (link.from >= peers || link.to >= peers) return reject("names a rank that the run does not have");
  return {};
}

}  // namespace gossamer
