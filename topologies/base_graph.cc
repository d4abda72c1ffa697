// Base-(k+1) graphs, which average exactly for any peer count with at most k neighbours per round.
//
// See Takezawa et al., "Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized
// Learning via Finite-time Convergence" (NeurIPS 2023). Write n in base k+1. Digit d at position p defines a
// part with d blocks of (k+1)^p peers. The schedule has three phases:
//
// - Each part averages internally.
// - For each part, largest first, every peer of the smaller parts exchanges with one peer in each of its
//   blocks. The weight is chosen so that each block, and the union of the smaller parts, has the global mean.
// - Each block averages internally.
//
// As in Algorithm 2 of the paper, no peer waits for the others: a part that finishes a phase early repeats
// it, and peers without a partner in a smaller part average among themselves. These edges are not needed for
// an exact average, but they reduce the noise that training adds in every round.
#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <map>

#include "base/check.h"
#include "topologies/family_list.h"
#include "topologies/graph_rule.h"

namespace gossamer {
namespace {

// Returns the shortest factorization of n into factors of at most `max_factor`, or nullopt if there is none.
std::optional<std::vector<std::size_t>> fewest_factors(
    std::size_t n, std::size_t max_factor,
    std::map<std::size_t, std::optional<std::vector<std::size_t>>>* cache) {
  if (n == 1) return std::vector<std::size_t>{};
  if (n <= max_factor) return std::vector<std::size_t>{n};
  if (const auto found = cache->find(n); found != cache->end()) return found->second;
  std::optional<std::vector<std::size_t>> best;
  for (std::size_t factor = std::min(max_factor, n); factor >= 2; --factor) {
    if (n % factor != 0) continue;
    auto rest = fewest_factors(n / factor, max_factor, cache);
    if (rest && (!best || rest->size() + 1 < best->size())) {
      best = std::move(rest);
      best->push_back(factor);
    }
  }
  (*cache)[n] = best;
  return best;
}

// Averages n = f_1 f_2 ... peers exactly, in one round per factor. In round m, peers average in groups of
// f_m. The peers of a group differ only in digit m of their ranks, written in the mixed radix f_1, f_2, ...
class HyperHypercube {
 public:
  HyperHypercube() = default;
  explicit HyperHypercube(std::vector<std::size_t> factors) : factors_(std::move(factors)) {}
  std::size_t rounds() const { return factors_.size(); }

  // Returns the edges of `self`. Local index x corresponds to rank offset + x * step. The rounds repeat.
  Neighbourhood at(std::size_t round, std::size_t self, std::size_t offset, std::size_t step) const {
    if (factors_.empty()) return {};
    round %= factors_.size();
    std::size_t stride = 1;
    for (std::size_t m = 0; m < round; ++m) stride *= factors_[m];
    const std::size_t size = factors_[round];
    const std::size_t digit = self / stride % size;
    Neighbourhood local;
    local.self_weight = 1.0 / static_cast<double>(size);
    for (std::size_t d = 0; d < size; ++d)
      if (d != digit)
        local.in.push_back(
            {static_cast<PeerId>(offset + (self + d * stride - digit * stride) * step), local.self_weight});
    local.out = local.in;
    return local;
  }

 private:
  std::vector<std::size_t> factors_;
};

// The simple Base-(k+1) graph of `n` peers.
class SimpleBase {
 public:
  SimpleBase(std::size_t n, std::size_t k) : k_(k) {
    std::map<std::size_t, std::optional<std::vector<std::size_t>>> cache;
    if (auto factors = fewest_factors(n, k + 1, &cache)) {
      whole_ = HyperHypercube(std::move(*factors));
      rounds_ = whole_.rounds();
      return;
    }
    std::size_t power = 1;
    std::size_t exponent = 0;
    while (power <= n / (k + 1)) {
      power *= k + 1;
      ++exponent;
    }
    std::size_t start = 0;
    std::size_t rest = n;
    while (rest > 0) {
      const std::size_t digit = rest / power;
      if (digit > 0) {
        Part part{start, digit, power, {}, {}};
        part.self = HyperHypercube(*fewest_factors(digit * power, k + 1, &cache));
        part.block = HyperHypercube(std::vector<std::size_t>(exponent, k + 1));
        start += digit * power;
        parts_.push_back(std::move(part));
      }
      rest -= digit * power;
      if (power == 1) break;
      power /= k + 1;
      --exponent;
    }
    peers_ = n;
    warm_up_ = parts_.front().self.rounds();
    rounds_ = warm_up_ + 1 + parts_.front().block.rounds();  // smaller parts start later but finish sooner
  }

  std::size_t rounds() const { return rounds_; }

  // Returns the edges of `self`. Local index x corresponds to rank offset + x.
  Neighbourhood at(std::size_t round, std::size_t self, std::size_t offset) const {
    if (parts_.empty()) return whole_.at(round, self, offset, 1);
    std::size_t index = 0;  // of the part that contains `self`
    while (self >= parts_[index].start + parts_[index].size()) ++index;
    const Part& part = parts_[index];
    const std::size_t position = self - part.start;
    if (round < warm_up_) return part.self.at(round, position, offset + part.start, 1);

    // The part exchanges with each larger part, and then once with all smaller parts, if there are any.
    const std::size_t stage = round - warm_up_;
    if (stage < index) return to_blocks(parts_[stage], peers_after(part) + position, offset);
    std::size_t exchanges = index;
    if (index + 1 < parts_.size()) {
      if (stage == index) return to_smaller(part, position, offset);
      ++exchanges;
    }

    if (part.power == 1) return part.self.at(0, position, offset + part.start, 1);
    const std::size_t block = position / part.power;
    return part.block.at(stage - exchanges, position % part.power, offset + part.start + block * part.power,
                         1);
  }

 private:
  struct Part {
    std::size_t start;     // its first peer
    std::size_t digit;     // the number of its blocks
    std::size_t power;     // the peers in each block
    HyperHypercube self;   // averages the whole part
    HyperHypercube block;  // averages one block
    std::size_t size() const { return digit * power; }
  };
  // Returns the edge weight between `part` and the smaller parts that gives each block their combined mean.
  double weight(const Part& part) const {
    return static_cast<double>(part.power) / static_cast<double>(peers_ - part.start);
  }
  std::size_t peers_after(const Part& part) const { return peers_ - part.start - part.size(); }

  // The peers of the smaller parts, smallest part first, take partners from the end of each block. `turn` is
  // a peer's index in that order.
  Neighbourhood to_blocks(const Part& part, std::size_t turn, std::size_t offset) const {
    const double w = weight(part);
    Neighbourhood local;
    local.self_weight = 1 - static_cast<double>(part.digit) * w;
    for (std::size_t b = 1; b <= part.digit; ++b)
      local.in.push_back({static_cast<PeerId>(offset + part.start + b * part.power - 1 - turn), w});
    local.out = local.in;
    return local;
  }
  Neighbourhood to_smaller(const Part& part, std::size_t position, std::size_t offset) const {
    const std::size_t turn = part.power - 1 - position % part.power;
    if (turn >= peers_after(part)) return among_unmatched(part, position, offset);
    const Part& smaller =
        *std::ranges::find_if(parts_, [&](const Part& other) { return peers_after(other) <= turn; });
    const Edge edge{static_cast<PeerId>(offset + smaller.start + turn - peers_after(smaller)), weight(part)};
    return {1 - edge.weight, {edge}, {edge}};
  }
  // The unmatched peers of all blocks average in consecutive groups of k + 1.
  Neighbourhood among_unmatched(const Part& part, std::size_t position, std::size_t offset) const {
    const std::size_t per_block = part.power - peers_after(part);
    const std::size_t self = position / part.power * per_block + position % part.power;
    const std::size_t first = self - self % (k_ + 1);
    const std::size_t end = std::min(first + k_ + 1, part.digit * per_block);
    Neighbourhood local;
    local.self_weight = 1 / static_cast<double>(end - first);
    for (std::size_t i = first; i < end; ++i)
      if (i != self)
        local.in.push_back(
            {static_cast<PeerId>(offset + part.start + i / per_block * part.power + i % per_block),
             local.self_weight});
    local.out = local.in;
    return local;
  }

  std::size_t k_;
  std::size_t peers_ = 0;
  std::size_t rounds_ = 0;
  std::size_t warm_up_ = 0;  // the rounds of the first phase
  HyperHypercube whole_;     // used if no prime factor of n exceeds k+1
  std::vector<Part> parts_;  // used for all other n
};

// The full Base-(k+1) graph. Let n = p q, where p contains all prime factors up to k+1. First, p groups of q
// peers each run the simple graph. Then the p peers with the same index in their group average. The simple
// graph on all n peers is used instead if it has fewer rounds.
class Base final : public Topology {
 public:
  Base(std::size_t peers, std::size_t k) : peers_(peers), group_(peers), inner_(peers, k) {
    std::size_t rough = peers;  // q
    std::size_t smooth = 1;     // p
    for (std::size_t factor = 2; factor <= k + 1; ++factor)
      for (; rough % factor == 0; rough /= factor) smooth *= factor;
    if (smooth == 1 || rough == 1) return;
    std::map<std::size_t, std::optional<std::vector<std::size_t>>> cache;
    HyperHypercube across(*fewest_factors(smooth, k + 1, &cache));
    SimpleBase inner(rough, k);
    if (inner.rounds() + across.rounds() > inner_.rounds()) return;
    group_ = rough;
    inner_ = std::move(inner);
    across_ = std::move(across);
  }
  std::string_view name() const override { return "base"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return std::max<std::size_t>(inner_.rounds() + across_.rounds(), 1); }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    if (peers_ == 1) return {};
    round %= period();
    const std::size_t group = self / group_;
    const std::size_t position = self % group_;
    Neighbourhood local;
    if (round < inner_.rounds()) {
      local = inner_.at(round, position, group * group_);
    } else {
      local = across_.at(round - inner_.rounds(), group, position, group_);
    }
    std::sort(local.in.begin(), local.in.end(), [](const Edge& a, const Edge& b) { return a.peer < b.peer; });
    local.out = local.in;
    return local;
  }

  TopologyProperties properties() const override {
    return exact_schedule_properties(*this, "construction (the product over a period is J)");
  }

 private:
  std::size_t peers_;
  std::size_t group_;  // size of the inner graph
  SimpleBase inner_;
  HyperHypercube across_;
};

Result<std::unique_ptr<Topology>> make_base(const FamilyRequest& request) {
  const auto k = static_cast<std::size_t>(request.number("k", 1));
  if (k >= request.peers && request.peers > 1)
    return fail(Errc::invalid_argument, fmt::format("base: k = {} is too large for {} peers; use at most {}",
                                                    k, request.peers, request.peers - 1));
  GOSSAMER_TRY(reject_weight_rule("base", request.weights, "required for exact averaging"));
  return std::make_unique<Base>(request.peers, k);
}

}  // namespace

Family base_family() {
  return {"base",
          "Base-(k+1): at most k neighbours per round, any number of peers, exact after a period",
          {{"k", FamilyOption::Kind::count, 1, 64,
            "maximum neighbours per round (default: 1, the Base-2 graph)"}},
          make_base,
          true};
}

}  // namespace gossamer
