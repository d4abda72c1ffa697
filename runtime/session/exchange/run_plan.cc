#include "runtime/session/exchange/run_plan.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <iterator>
#include <map>
#include <numeric>
#include <utility>

#include "base/message.h"
#include "runtime/config/composition.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kMaxPlannedFragments = FragmentSchedule::kMaxGradualCount;
// Smaller differences between measurements are ignored, so that noise does not change a run's result.
constexpr double kClearlyLess = 0.8;

std::vector<PeerId> ascending_order(std::size_t peers) {
  std::vector<PeerId> order(peers);
  std::iota(order.begin(), order.end(), PeerId{0});
  return order;
}

ProbedLink slowest_link(const RunPlan& plan) {
  return std::ranges::min(plan.links, {}, &ProbedLink::throughput);
}

// The measured links, and cautious estimates of the others.
class LinkTable {
 public:
  explicit LinkTable(std::span<const ProbedLink> links) {
    for (const ProbedLink& link : links) {
      measured_[{link.from, link.to}] = {.latency = link.latency, .throughput = link.throughput};
      uplinks_[link.from] = std::max(uplinks_[link.from], link.throughput);
    }
    for (const ProbedLink& link : links) {
      worst_path_.latency = std::max(worst_path_.latency, link.latency);
      if (link.throughput < kClearlyLess * uplink(link.from))
        worst_path_.throughput = std::min(worst_path_.throughput, link.throughput);
    }
  }

  // The ranks below `peers` that have measured a link, in ascending order.
  std::vector<PeerId> senders(std::size_t peers) const {
    std::vector<PeerId> ranks = ascending_order(peers);
    std::erase_if(ranks, [this](PeerId rank) { return !uplinks_.contains(rank); });
    return ranks;
  }

  // Bytes per second on the peer's best link, or infinity if it has measured none.
  double uplink(PeerId peer) const {
    const auto found = uplinks_.find(peer);
    return found == uplinks_.end() ? HUGE_VAL : found->second;
  }

  LinkEstimate between(PeerId from, PeerId to) const {
    if (const auto found = measured_.find({from, to}); found != measured_.end()) return found->second;
    return {.latency = worst_path_.latency, .throughput = std::min(uplink(from), worst_path_.throughput)};
  }

 private:
  std::map<std::pair<PeerId, PeerId>, LinkEstimate> measured_;
  std::map<PeerId, double> uplinks_;
  // The highest latency, and the lowest throughput that the sender's uplink does not explain.
  LinkEstimate worst_path_{.latency = 0, .throughput = HUGE_VAL};
};

// Predicts the time of a round among the peers that are present. Each hop lasts until its slowest peer has
// sent to all of its neighbours. In an `order`, element i is the rank that takes place i of the graph.
class ExchangeModel {
 public:
  ExchangeModel(const RunPlan& plan, const Topology& graph, std::uint32_t hops)
      : payload_bytes_(plan.payload_bytes),
        hops_(hops),
        links_(plan.links),
        members_(links_.senders(graph.peer_count())) {
    std::unique_ptr<Topology> smaller;
    if (!members_.empty() && members_.size() < graph.peer_count()) smaller = graph.resized(members_);
    if (!smaller) members_ = ascending_order(graph.peer_count());
    const Topology& used = smaller ? *smaller : graph;
    if (hops == graph.period()) hops_ = used.period();  // see ViewSchedule
    rounds_.resize(std::max<std::size_t>(used.period(), 1));
    for (Round round = 0; round < rounds_.size(); ++round)
      for (PeerId place = 0; place < used.peer_count(); ++place)
        rounds_[round].push_back(used.at(round, place));
  }

  // In ascending order, which leaves the graph as it is.
  const std::vector<PeerId>& members() const { return members_; }
  double uplink(PeerId peer) const { return links_.uplink(peer); }
  double throughput(PeerId from, PeerId to) const { return links_.between(from, to).throughput; }

  ExchangeTime time(std::span<const PeerId> order) const {
    const double hops_per_round = static_cast<double>(hops_) / static_cast<double>(rounds_.size());
    ExchangeTime total;
    for (const std::vector<Neighbourhood>& round : rounds_) {
      ExchangeTime hop;
      for (std::size_t place = 0; place < round.size(); ++place) {
        const ExchangeTime own = sending_time(order, place, round[place]);
        hop.transfer = std::max(hop.transfer, own.transfer);
        hop.latency = std::max(hop.latency, own.latency);
      }
      total.transfer += hops_per_round * hop.transfer;
      total.latency += hops_per_round * hop.latency;
    }
    return total;
  }

  // Like time().transfer, with the Euclidean norm over the peers instead of the maximum. It therefore also
  // falls if only one of a hop's slow transfers goes away, which a local search needs.
  double smooth_time(std::span<const PeerId> order) const {
    double total = 0;
    for (const std::vector<Neighbourhood>& round : rounds_) {
      double squares = 0;
      for (std::size_t place = 0; place < round.size(); ++place) {
        const double own = sending_time(order, place, round[place]).transfer;
        squares += own * own;
      }
      total += std::sqrt(squares);
    }
    return total;
  }

 private:
  ExchangeTime sending_time(std::span<const PeerId> order, std::size_t place,
                            const Neighbourhood& edges) const {
    ExchangeTime sending;
    for (const Edge& edge : edges.out) {
      const LinkEstimate link = links_.between(order[place], order[edge.peer]);
      sending.transfer += payload_bytes_ / link.throughput;
      sending.latency = std::max(sending.latency, link.latency);
    }
    return sending;
  }

  double payload_bytes_;
  std::size_t hops_;
  LinkTable links_;
  std::vector<PeerId> members_;
  std::vector<std::vector<Neighbourhood>> rounds_;  // one period of the graph, by round and place
};

// Sorts the members by their uplinks. With any odd number of peers, the first place rests in one of the
// matchings.
std::vector<PeerId> slowest_first(const ExchangeModel& model) {
  std::vector<PeerId> order = model.members();
  std::ranges::stable_sort(order, {}, [&model](PeerId peer) { return model.uplink(peer); });
  return order;
}

std::vector<PeerId> best_of_all_orders(const ExchangeModel& model) {
  std::vector<PeerId> order = model.members();
  std::vector<PeerId> best = order;
  double shortest = model.time(order).transfer;
  while (std::next_permutation(order.begin(), order.end())) {
    const double time = model.time(order).transfer;
    if (time >= shortest) continue;
    shortest = time;
    best = order;
  }
  return best;
}

// Lets each peer be followed by the remaining one to which it has the fastest link. The peers of a site then
// have adjacent places, which single swaps often cannot achieve.
std::vector<PeerId> chain_by_links(const ExchangeModel& model, std::vector<PeerId> order) {
  for (auto next = order.begin() + 1; next != order.end(); ++next) {
    const auto from_previous = [&](PeerId peer) { return model.throughput(next[-1], peer); };
    std::iter_swap(next, std::ranges::max_element(next, order.end(), {}, from_previous));
  }
  return order;
}

// Swaps pairs of peers for as long as that helps. Its work is bounded, because every peer runs it at the
// start.
std::vector<PeerId> improve_by_swaps(const ExchangeModel& model, std::vector<PeerId> order) {
  constexpr std::size_t kMaxEvaluatedPlaces = 100'000;
  std::size_t evaluated = 0;
  double shortest = model.smooth_time(order);
  for (bool has_improved = true; has_improved;) {
    has_improved = false;
    for (std::size_t first = 0; first < order.size(); ++first) {
      for (std::size_t second = first + 1; second < order.size(); ++second) {
        evaluated += order.size();
        if (evaluated > kMaxEvaluatedPlaces) return order;
        std::swap(order[first], order[second]);
        if (const double time = model.smooth_time(order); time < shortest) {
          shortest = time;
          has_improved = true;
        } else {
          std::swap(order[first], order[second]);
        }
      }
    }
  }
  return order;
}

// Returns an order of the members, which is ascending unless another one is clearly better.
std::vector<PeerId> choose_order(const ExchangeModel& model, bool elastic) {
  constexpr std::size_t kMaxEnumeratedPeers = 8;
  const std::vector<PeerId>& members = model.members();
  const double unplaced = model.time(members).transfer;
  const std::vector<PeerId> sorted = slowest_first(model);
  const std::vector<PeerId> fastest = members.size() <= kMaxEnumeratedPeers
                                          ? best_of_all_orders(model)
                                          : improve_by_swaps(model, chain_by_links(model, sorted));
  if (model.time(fastest).transfer < kClearlyLess * unplaced) return fastest;

  // With an even number of members, all send the same. The slowest should still rest once a peer leaves or
  // joins.
  if (!elastic || members.size() < 2) return members;
  const bool has_slowest = model.uplink(sorted[0]) < kClearlyLess * model.uplink(sorted[1]);
  const bool costs_time = unplaced < kClearlyLess * model.time(sorted).transfer;
  return has_slowest && !costs_time ? sorted : members;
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
                        std::vector<ProbedLink> links, double payload_bytes, bool elastic) {
  if (!any_link_is_slow(links)) return {};
  RunPlan plan{.links = std::move(links), .payload_bytes = payload_bytes, .short_start = open.exact_steps};
  if (!open.peer_order) return plan;
  const ExchangeModel model(plan, graph, hops);
  std::vector<PeerId> order = choose_order(model, elastic);
  if (order == model.members()) return plan;
  // The absent ranks take the last places.
  std::ranges::set_difference(ascending_order(graph.peer_count()), model.members(),
                              std::back_inserter(order));
  plan.order = std::move(order);
  return plan;
}

ExchangeTime estimate_exchange(const RunPlan& plan, const Topology& graph, std::uint32_t hops) {
  const ExchangeModel model(plan, graph, hops);
  return model.time(model.members());
}

std::uint32_t choose_fragments(const ExchangeTime& exchange, double compute_seconds) {
  // A doubling costs steps to the same loss, the more the longer the fragments already wait for their turns.
  // From 8 to 16, the benchmark's GPT needs about a quarter more.
  constexpr double kExtraStepsPerFragment = 1. / 32;
  const auto seconds_with = [&](std::uint32_t count) { return exchange.transfer / count + exchange.latency; };
  std::uint32_t fragments = 1;
  while (fragments < kMaxPlannedFragments && seconds_with(fragments) > compute_seconds) {
    // Fragments do not shorten the latency. Once that dominates, more of them would only cost loss.
    const double saved_share = 1 - seconds_with(2 * fragments) / seconds_with(fragments);
    if (saved_share < kExtraStepsPerFragment * fragments) break;
    fragments *= 2;
  }
  return fragments;
}

std::string describe_plan(const RunPlan& plan, const ExchangeOptions& options, const Topology& graph,
                          std::uint32_t hops, const std::function<std::string(PeerId)>& label) {
  std::string text = "plan: kept from the checkpoint, although no link is slow now";
  if (plan.is_slow()) {
    const ProbedLink slowest = slowest_link(plan);
    text = fmt::format("plan: the slowest link has {:.3g} Mbit/s, from {} to {}; ", slowest.throughput * 8e-6,
                       label(slowest.from), label(slowest.to));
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
  if (const FragmentSchedule schedule = fragment_schedule(options); schedule.gradual) {
    const auto doublings = static_cast<Round>(std::countr_zero(schedule.count / schedule.count_in(0)));
    text +=
        fmt::format(", and take full effect after the first {} gossip steps",
                    doublings * FragmentSchedule::kRoundsPerDoubling * options.synchronization.local_steps);
  }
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
  std::vector<PeerId> ranks = plan.order;
  std::ranges::sort(ranks);
  if (ranks != ascending_order(ranks.size())) return malformed();
  if (message->has_fragments()) plan.fragments = message->fragments();
  if (!std::has_single_bit(plan.fragments) || plan.fragments > kMaxPlannedFragments) return malformed();
  return plan;
}

}  // namespace gossamer
