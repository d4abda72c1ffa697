#include "runtime/group/link_model.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <utility>

#include "topologies/repair.h"

namespace gossamer {
namespace {

// Smaller differences between measurements are ignored, so that noise does not change a run's result.
constexpr double kClearlyLess = 0.8;

std::vector<PeerId> ascending_order(std::size_t peers) {
  std::vector<PeerId> order(peers);
  std::iota(order.begin(), order.end(), PeerId{0});
  return order;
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
// sent to all of its neighbours. In an `order`, element i is the rank that takes the place of member i.
class ExchangeModel {
 public:
  ExchangeModel(std::span<const ProbedLink> links, const Topology& graph, std::uint32_t hops,
                double payload_bytes)
      : payload_bytes_(payload_bytes), links_(links), members_(links_.senders(graph.peer_count())) {
    if (members_.empty() || !graph.resized(members_)) members_ = ascending_order(graph.peer_count());
    std::vector<bool> absent(graph.peer_count(), true);
    for (const PeerId member : members_) absent[member] = false;
    const std::unique_ptr<Topology> used = repair_topology(graph, std::move(absent));
    hops_ = used_hops(graph, *used, hops);
    rounds_.resize(std::max<std::size_t>(used->period(), 1));
    for (Round round = 0; round < rounds_.size(); ++round)
      for (const PeerId member : members_)
        for (Edge& edge : rounds_[round].emplace_back(used->at(round, member)).out)
          edge.peer = static_cast<PeerId>(std::ranges::lower_bound(members_, edge.peer) - members_.begin());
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
std::vector<PeerId> choose_order(const ExchangeModel& model, bool may_grow) {
  constexpr std::size_t kMaxEnumeratedPeers = 8;
  const std::vector<PeerId>& members = model.members();
  const double unplaced = model.time(members).transfer;
  const std::vector<PeerId> sorted = slowest_first(model);
  const std::vector<PeerId> fastest = members.size() <= kMaxEnumeratedPeers
                                          ? best_of_all_orders(model)
                                          : improve_by_swaps(model, chain_by_links(model, sorted));
  if (model.time(fastest).transfer < kClearlyLess * unplaced) return fastest;

  // The members may all send the same now, but those in the last places are the last to gain edges when peers
  // join.
  if (!may_grow || members.size() < 2) return members;
  const std::vector<PeerId> slowest_last(sorted.rbegin(), sorted.rend());
  const bool has_slowest = model.uplink(sorted[0]) < kClearlyLess * model.uplink(sorted[1]);
  const bool costs_time = unplaced < kClearlyLess * model.time(slowest_last).transfer;
  return has_slowest && !costs_time ? slowest_last : members;
}

}  // namespace

ExchangeTime estimate_exchange(std::span<const ProbedLink> links, const Topology& graph, std::uint32_t hops,
                               double payload_bytes) {
  const ExchangeModel model(links, graph, hops, payload_bytes);
  return model.time(model.members());
}

double estimate_all_reduce(std::span<const ProbedLink> links, std::size_t peers, double bytes) {
  const LinkTable table(links);
  const std::vector<PeerId> members = table.senders(peers);
  if (members.size() < 2) return 0;
  double slowest = HUGE_VAL;
  for (std::size_t i = 0; i < members.size(); ++i)
    slowest = std::min(slowest, table.between(members[i], members[(i + 1) % members.size()]).throughput);
  const auto count = static_cast<double>(members.size());
  return 2 * (count - 1) / count * bytes / slowest;
}

bool knows_slowest_link(std::span<const ProbedLink> links) {
  return !links.empty() && !std::ranges::min(links, {}, &ProbedLink::throughput).is_lower_bound;
}

std::vector<PeerId> best_peer_order(std::span<const ProbedLink> links, const Topology& graph,
                                    std::uint32_t hops, bool elastic) {
  const ExchangeModel model(links, graph, hops, /*payload_bytes=*/1);  // only ratios matter
  const std::vector<PeerId>& members = model.members();
  const std::vector<PeerId> chosen = choose_order(model, elastic && members.size() < graph.peer_count());
  if (chosen == members) return {};
  std::vector<PeerId> order = ascending_order(graph.peer_count());  // the absent ranks keep their places
  for (std::size_t i = 0; i < members.size(); ++i) order[members[i]] = chosen[i];
  return order;
}

std::vector<PeerId> best_ring_order(std::span<const ProbedLink> links, std::size_t peers) {
  const LinkTable table(links);
  const std::vector<PeerId> members = table.senders(peers);
  if (members.size() < 3) return {};
  std::vector<PeerId> order = members;
  for (auto next = order.begin() + 1; next != order.end(); ++next) {
    const auto from_previous = [&](PeerId peer) { return table.between(next[-1], peer).throughput; };
    const double best = from_previous(*std::ranges::max_element(next, order.end(), {}, from_previous));
    const auto lowest_fast_rank = std::find_if(
        next, order.end(), [&](PeerId peer) { return !(from_previous(peer) < kClearlyLess * best); });
    std::rotate(next, lowest_fast_rank, lowest_fast_rank + 1);
  }
  // Slow links may share an uplink, so all of them count, and not only the slowest.
  const auto seconds_per_byte = [&](const std::vector<PeerId>& ring) {
    double total = 0;
    for (std::size_t i = 0; i < ring.size(); ++i)
      total += 1 / table.between(ring[i], ring[(i + 1) % ring.size()]).throughput;
    return total;
  };
  if (seconds_per_byte(order) >= kClearlyLess * seconds_per_byte(members)) return {};
  std::ranges::set_difference(ascending_order(peers), members, std::back_inserter(order));
  return order;
}

bool is_valid_order(const std::vector<PeerId>& order) {
  std::vector<PeerId> sorted = order;
  std::ranges::sort(sorted);
  return sorted == ascending_order(order.size());
}

}  // namespace gossamer
