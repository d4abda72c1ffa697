// For a power of two, the schedule is the hypercube, which averages exactly. Otherwise it follows Knödel's
// gossip graphs (Discrete Mathematics 13, 1975): in round k, from 1, peer i meets peer 2^k - 1 - i, modulo
// the number of peers. If that is odd, one peer meets itself in each round, and so rests. A last round then
// repeats the first, which makes up for the rests without any further edge.
#include "topologies/reaching_matchings.h"

#include <algorithm>
#include <bit>
#include <limits>

#include "base/check.h"
#include "topologies/family.h"

namespace gossamer {
namespace {

class ReachingMatchings final : public Topology {
 public:
  // REQUIRES: `max_period` is at least ceil(log2 peers).
  ReachingMatchings(std::size_t peers, std::size_t max_period)
      : peers_(peers),
        matchings_(std::max(std::bit_width(peers - 1), 1)),
        period_(peers % 2 == 1 && peers > 1 ? std::min(matchings_ + 1, max_period) : matchings_),
        modulus_(peers) {
    // Without the last round, rests cost the more the closer the peers are to a power of two. The graph of
    // one more peer, who is absent, then mixes better.
    const bool lacks_last_round = peers % 2 == 1 && period_ == matchings_;
    if (lacks_last_round && 4 * peers > 3 * (std::size_t{1} << matchings_)) ++modulus_;
  }

  std::string_view name() const override { return "matchings"; }
  std::size_t peer_count() const override { return peers_; }
  std::size_t period() const override { return period_; }

  Neighbourhood at(Round round, PeerId self) const override {
    GOSSAMER_CHECK(self < peers_, "peer rank is out of range for the topology");
    const auto other = static_cast<PeerId>(partner(round % period_ % matchings_, self));
    if (other == self || other >= peers_) return {};
    return {
        .self_weight = 0.5, .in = {{.peer = other, .weight = 0.5}}, .out = {{.peer = other, .weight = 0.5}}};
  }

  TopologyProperties properties() const override {
    if (peers_ < 2) return {};
    TopologyProperties properties;
    if (std::has_single_bit(peers_))
      properties =
          exact_schedule_properties(*this, "closed form (each round averages over one bit of the rank)");
    else
      properties.source = "closed form (a Knödel graph)";
    if (peers_ % 2 == 0) properties.degree = 1;
    properties.connected = properties.doubly_stochastic = properties.symmetric = true;
    properties.reaches_all = true;
    return properties;
  }

  std::unique_ptr<Topology> resized(std::span<const PeerId> live) const override {
    return std::make_unique<ReachingMatchings>(live.size(), period_);
  }

 private:
  std::size_t partner(std::size_t matching, std::size_t self) const {
    if (std::has_single_bit(peers_)) return self ^ (std::size_t{1} << matching);
    return ((std::size_t{2} << matching) - 1 + modulus_ - self) % modulus_;
  }

  std::size_t peers_;
  std::size_t matchings_;  // different ones
  std::size_t period_;
  std::size_t modulus_;
};

}  // namespace

std::unique_ptr<Topology> make_reaching_matchings(std::size_t peers) {
  return std::make_unique<ReachingMatchings>(peers, std::numeric_limits<std::size_t>::max());
}

}  // namespace gossamer
