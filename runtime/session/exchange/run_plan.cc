#include "runtime/session/exchange/run_plan.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <map>
#include <numeric>
#include <utility>

#include "base/message.h"
#include "runtime/config/composition.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kMaxPlannedFragments = FragmentSchedule::kMaxGradualCount;

std::vector<PeerId> ascending_order(std::size_t peers) {
  std::vector<PeerId> order(peers);
  std::iota(order.begin(), order.end(), PeerId{0});
  return order;
}

ProbedLink slowest_link(const RunPlan& plan) {
  return std::ranges::min(plan.links, {}, &ProbedLink::throughput);
}

// Predicts the time of a round. Each hop lasts until its slowest peer has sent to all of its neighbours.
class ExchangeModel {
 public:
  ExchangeModel(const RunPlan& plan, const Topology& graph, std::uint32_t hops)
      : payload_bytes_(plan.payload_bytes), hops_(hops), slowest_(slowest_link(plan)) {
    for (const ProbedLink& link : plan.links) links_[{link.from, link.to}] = link;
    rounds_.resize(std::max<std::size_t>(graph.period(), 1));
    for (Round round = 0; round < rounds_.size(); ++round)
      for (PeerId place = 0; place < graph.peer_count(); ++place)
        rounds_[round].push_back(graph.at(round, place));
  }

  // order[i] is the rank that takes place i of the graph.
  ExchangeTime time(std::span<const PeerId> order) const {
    const double hops_per_round = hops_ / static_cast<double>(rounds_.size());
    ExchangeTime total;
    for (const std::vector<Neighbourhood>& round : rounds_) {
      ExchangeTime hop;
      for (std::size_t place = 0; place < round.size(); ++place) {
        double sending = 0;
        for (const Edge& edge : round[place].out) {
          const ProbedLink& used = link(order[place], order[edge.peer]);
          sending += payload_bytes_ / used.throughput;
          hop.latency = std::max(hop.latency, used.latency);
        }
        hop.transfer = std::max(hop.transfer, sending);
      }
      total.transfer += hops_per_round * hop.transfer;
      total.latency += hops_per_round * hop.latency;
    }
    return total;
  }

 private:
  const ProbedLink& link(PeerId from, PeerId to) const {
    const auto found = links_.find({from, to});
    return found == links_.end() ? slowest_ : found->second;
  }

  double payload_bytes_;
  std::uint32_t hops_;
  ProbedLink slowest_;
  std::map<std::pair<PeerId, PeerId>, ProbedLink> links_;
  std::vector<std::vector<Neighbourhood>> rounds_;  // one period of the graph, by round and place
};

// Returns an empty list unless another order is clearly faster, so that noise does not change a run's result.
std::vector<PeerId> fastest_order(const ExchangeModel& model, std::size_t peers) {
  constexpr double kClearlyFaster = 0.8;
  std::vector<PeerId> order = ascending_order(peers);
  std::vector<PeerId> best;
  double to_beat = kClearlyFaster * model.time(order).transfer;
  while (std::next_permutation(order.begin(), order.end())) {
    const double time = model.time(order).transfer;
    if (time >= to_beat) continue;
    to_beat = time;
    best = order;
  }
  return best;
}

std::string settings_of_plan(const RunPlan& plan, const ExchangeOptions& options) {
  const SynchronizationOptions& schedule = options.synchronization;
  std::string text = fmt::format("exact_steps: {}", schedule.exact_steps);
  if (options.exact_dtype == "bf16") text += ", exact_dtype: bf16";
  text += fmt::format(", synchronization: {{fragments: {}}}", schedule.fragments);
  if (!options.open.peer_order && plan.order.empty()) return text;
  // Without the preset, a config that names a graph would select another algorithm.
  text += ", preset: tuned, topology: {family: matchings";
  if (!plan.order.empty()) text += fmt::format(", order: [{}]", fmt::join(plan.order, ", "));
  return text + "}";
}

std::string describe_step_time(const ExchangeOptions& options, const ExchangeTime& exchange, double compute) {
  constexpr double kNoticeablySlower = 1.1;
  const SynchronizationOptions& schedule = options.synchronization;
  const double communication =
      (exchange.transfer / schedule.fragments + exchange.latency) / schedule.local_steps;
  double step = compute + communication;
  if (options.overlap != Overlap::none) step = std::max(compute, communication);
  std::string text = fmt::format("a step should take {:.3g} s, with {:.3g} s of computation", step, compute);
  if (step <= kNoticeablySlower * compute) return text;
  text += "; the link still limits the job, so ";
  const std::uint32_t better = choose_fragments(exchange, compute);
  if (supports_gossip_fragments(options) && better > schedule.fragments)
    return text + fmt::format("set synchronization.fragments to {}", better);
  return text + "accumulate more batches per step";
}

}  // namespace

bool any_link_is_slow(std::span<const ProbedLink> links) {
  return std::ranges::any_of(links,
                             [](const ProbedLink& link) { return link.throughput < kSlowLinkThroughput; });
}

RunPlan plan_from_links(const OpenChoices& open, const Topology& graph, std::uint32_t hops,
                        std::vector<ProbedLink> links, double payload_bytes) {
  if (!any_link_is_slow(links)) return {};
  RunPlan plan{.links = std::move(links), .payload_bytes = payload_bytes, .short_start = open.exact_steps};
  if (open.peer_order && graph.peer_count() <= kMaxPlacedPeers)
    plan.order = fastest_order(ExchangeModel(plan, graph, hops), graph.peer_count());
  return plan;
}

ExchangeTime estimate_exchange(const RunPlan& plan, const Topology& graph, std::uint32_t hops) {
  return ExchangeModel(plan, graph, hops).time(ascending_order(graph.peer_count()));
}

std::uint32_t choose_fragments(const ExchangeTime& exchange, double compute_seconds) {
  // Fragments do not shorten the latency. Once that dominates, more of them would only cost loss.
  const double allowed = std::max(compute_seconds - exchange.latency, exchange.latency / 4);
  std::uint32_t fragments = 1;
  while (fragments < kMaxPlannedFragments && exchange.transfer / fragments > allowed) fragments *= 2;
  return fragments;
}

std::string describe_plan(const RunPlan& plan, const ExchangeOptions& options, const Topology& graph,
                          std::uint32_t hops) {
  std::string text = "plan: kept from the checkpoint, although no link is slow now";
  if (plan.is_slow()) {
    const ProbedLink slowest = slowest_link(plan);
    text = fmt::format("plan: the slowest link has {:.3g} Mbit/s (peer {} to {}); ",
                       slowest.throughput * 8e-6, slowest.from, slowest.to);
    const ExchangeTime exchange = estimate_exchange(plan, graph, hops);
    if (plan.compute_seconds) {
      text += describe_step_time(options, exchange, *plan.compute_seconds);
    } else {
      text += fmt::format("an exchange should take {:.3g} s",
                          exchange.transfer / options.synchronization.fragments + exchange.latency);
      if (options.open.fragments)
        text += "; the computation was not timed, so set synchronization.fragments if a step is shorter";
    }
  }
  if (const std::uint32_t fragments = options.synchronization.fragments; fragments > 1)
    text += fmt::format("; {} fragments trade some loss per step for time", fragments);
  return fmt::format("{}; to reproduce this run, add {{{}}}", text, settings_of_plan(plan, options));
}

std::string encode_plan(const RunPlan& plan) {
  wire::RunPlanMessage message;
  for (const ProbedLink& link : plan.links) {
    wire::RunPlanMessage::Link& added = *message.add_links();
    added.set_sender(link.from);
    added.set_receiver(link.to);
    added.set_latency(link.latency);
    added.set_throughput(link.throughput);
  }
  message.set_payload_bytes(plan.payload_bytes);
  if (plan.compute_seconds) message.set_compute_seconds(*plan.compute_seconds);
  message.set_short_start(plan.short_start);
  for (const PeerId rank : plan.order) message.add_order(rank);
  if (plan.fragments > 1) message.set_fragments(plan.fragments);
  return message.SerializeAsString();
}

Result<RunPlan> decode_plan(std::string_view bytes) {
  const auto malformed = [] {
    return fail(Errc::corrupt, "the plan of a peer or a checkpoint is malformed");
  };
  const auto is_amount = [](double value) { return std::isfinite(value) && value >= 0; };
  const auto message = parse_message<wire::RunPlanMessage>(bytes);
  if (!message || !is_amount(message->payload_bytes()) || !is_amount(message->compute_seconds()))
    return malformed();
  RunPlan plan{.payload_bytes = message->payload_bytes(), .short_start = message->short_start()};
  for (const wire::RunPlanMessage::Link& link : message->links()) {
    if (!is_amount(link.latency()) || !(link.throughput() > 0)) return malformed();
    plan.links.push_back({link.sender(), link.receiver(), link.latency(), link.throughput()});
  }
  if (message->has_compute_seconds()) plan.compute_seconds = message->compute_seconds();
  plan.order.assign(message->order().begin(), message->order().end());
  if (plan.order.size() > kMaxPlacedPeers ||
      !std::ranges::is_permutation(plan.order, ascending_order(plan.order.size())))
    return malformed();
  if (message->has_fragments()) plan.fragments = message->fragments();
  if (!std::has_single_bit(plan.fragments) || plan.fragments > kMaxPlannedFragments) return malformed();
  return plan;
}

}  // namespace gossamer
