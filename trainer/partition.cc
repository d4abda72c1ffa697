#include "trainer/partition.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numeric>

#include "base/random.h"

namespace gossamer {
namespace {

using Shards = std::vector<std::vector<std::uint32_t>>;

// Splits `all` into `parts` nearly equal parts and appends part k to `to`.
void append_part(const std::vector<std::uint32_t>& all, std::size_t k, std::size_t parts,
                 std::vector<std::uint32_t>& to) {
  const auto at = [&](std::size_t i) {
    return all.begin() + static_cast<std::ptrdiff_t>(all.size() * i / parts);
  };
  to.insert(to.end(), at(k), at(k + 1));
}

std::vector<std::uint32_t> shuffled(std::size_t count, Random& random) {
  std::vector<std::uint32_t> order(count);
  std::iota(order.begin(), order.end(), 0u);
  random.shuffle(order);
  return order;
}

Shards partition_iid(const Dataset& data, std::size_t peers, Random& random) {
  Shards shards(peers);
  const auto order = shuffled(data.samples, random);
  for (std::size_t p = 0; p < peers; ++p) append_part(order, p, peers, shards[p]);
  return shards;
}

Shards partition_by_label(const Dataset& data, std::size_t peers, std::size_t per_peer, Random& random) {
  auto order = shuffled(data.samples, random);
  std::stable_sort(order.begin(), order.end(),
                   [&](std::uint32_t a, std::uint32_t b) { return data.labels[a] < data.labels[b]; });
  const std::size_t parts = peers * per_peer;
  const auto assignment = shuffled(parts, random);
  Shards shards(peers);
  for (std::size_t i = 0; i < parts; ++i) append_part(order, assignment[i], parts, shards[i / per_peer]);
  return shards;
}

Shards shuffled_classes(const Dataset& data, Random& random) {
  Shards by_class(data.classes);
  for (const std::uint32_t i : shuffled(data.samples, random))
    by_class[static_cast<std::size_t>(data.labels[i])].push_back(i);
  return by_class;
}

// The peers draw in turn, so that a class that runs out affects all of them alike.
Shards partition_equal_dirichlet(const Dataset& data, std::size_t peers, double alpha, Random& random) {
  Shards remaining = shuffled_classes(data, random), shards(peers);
  std::erase_if(remaining, [](const auto& rows) { return rows.empty(); });
  // The weights are logarithms, because those of a small alpha underflow: Gamma(a) = Gamma(a + 1) U^(1/a).
  std::vector<std::vector<double>> weights(peers, std::vector<double>(remaining.size()));
  for (auto& of_peer : weights)
    for (double& weight : of_peer) {
      weight = std::log(random.gamma(alpha + 1));
      weight -= random.exponential() / alpha;
    }
  std::vector<double> cumulative;
  for (std::size_t sample = 0; sample < data.samples; ++sample) {
    const std::vector<double>& own = weights[sample % peers];
    const double largest = std::ranges::max(own);
    double total = 0;
    cumulative.clear();
    for (const double weight : own) cumulative.push_back(total += std::exp(weight - largest));
    const std::ptrdiff_t drawn =
        std::upper_bound(cumulative.begin(), cumulative.end() - 1, total * random.uniform()) -
        cumulative.begin();
    const auto rows = remaining.begin() + drawn;
    shards[sample % peers].push_back(rows->back());
    rows->pop_back();
    if (!rows->empty()) continue;
    remaining.erase(rows);
    for (auto& of_peer : weights) of_peer.erase(of_peer.begin() + drawn);
  }
  return shards;
}

Shards partition_dirichlet(const Dataset& data, std::size_t peers, double alpha, Random& random) {
  const Shards by_class = shuffled_classes(data, random);
  Shards shards(peers);
  std::vector<double> share(peers);
  for (const auto& rows : by_class) {
    // If alpha is tiny, all draws can underflow to 0. Then one peer gets the whole class, as in the limit
    // alpha -> 0.
    for (double& s : share) s = random.gamma(alpha);
    if (std::accumulate(share.begin(), share.end(), 0.0) <= 0) share[random.below(peers)] = 1;
    const double total = std::accumulate(share.begin(), share.end(), 0.0);
    double cumulative = 0;
    std::size_t begin = 0;
    for (std::size_t p = 0; p < peers; ++p) {
      cumulative += share[p];
      const std::size_t end =
          p + 1 == peers ? rows.size()
                         : std::min(rows.size(), static_cast<std::size_t>(std::llround(
                                                     cumulative / total * static_cast<double>(rows.size()))));
      shards[p].insert(shards[p].end(), rows.begin() + static_cast<std::ptrdiff_t>(begin),
                       rows.begin() + static_cast<std::ptrdiff_t>(end));
      begin = end;
    }
  }
  return shards;
}

}  // namespace

Result<Shards> partition(const Dataset& data, const PartitionOptions& options, std::size_t peers,
                         std::uint64_t seed) {
  GOSSAMER_TRY(validate(options));
  if (peers == 0) return fail(Errc::invalid_argument, "a partition needs at least one peer");
  if (options.min_samples > data.samples / peers)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "{} training samples are too few for {} peers with at least {} each; use fewer peers or more "
            "data",
            data.samples, peers, options.min_samples));
  if (options.scheme != "iid" && data.classes == 0)
    return fail(
        Errc::invalid_argument,
        fmt::format("partition scheme {} requires class labels, but {} is a regression dataset; use iid",
                    options.scheme, data.name));
  if (options.scheme == "by-label" && options.shards > data.samples / peers)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "{} peers with {} shards each need more than the {} training samples available; lower shards",
            peers, options.shards, data.samples));

  Random random(seed, Purpose::partition);
  Shards shards = options.scheme == "iid"        ? partition_iid(data, peers, random)
                  : options.scheme == "by-label" ? partition_by_label(data, peers, options.shards, random)
                  : options.scheme == "dirichlet"
                      ? partition_dirichlet(data, peers, options.alpha, random)
                      : partition_equal_dirichlet(data, peers, options.alpha, random);
  for (auto& shard : shards) std::sort(shard.begin(), shard.end());
  const auto by_size = [](const auto& a, const auto& b) { return a.size() < b.size(); };
  for (auto& recipient : shards)
    while (recipient.size() < options.min_samples) {
      auto& donor = *std::max_element(shards.begin(), shards.end(), by_size);
      recipient.insert(std::upper_bound(recipient.begin(), recipient.end(), donor.back()), donor.back());
      donor.pop_back();
    }
  return shards;
}

}  // namespace gossamer
