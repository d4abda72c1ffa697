// AD-PSGD: Lian, Zhang, Zhang, Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML
// 2018.
//
//   at any time, i averages with a neighbour j:  x_i, x_j <- (x_i + x_j) / 2
//
// Peer i sends its snapshot s_i as a request and keeps a copy. Peer j replies with its snapshot s_j and
// updates immediately; i updates when the reply arrives:
//
//   j: x_j += (s_i - s_j) / 2,    i: x_i += (s_j - s_i) / 2
//
// The updates cancel regardless of concurrent gradients and exchanges, so only gradients change the mean.
// Overwriting both models with their average would lose half of every concurrent gradient.
//
// Unlike in the paper, a peer serves requests while waiting for its own reply, so the graph need not be
// bipartite. Such exchanges use weight 1/3: with 1/2, two peers that send each other requests simultaneously
// would merely swap models. The partner is sampled from this round's out-neighbours.
//
// Since the updates cancel whenever they are applied, a peer may leave a request open and send the next one
// to another neighbour. It keeps what it has sent to each partner until the reply arrives.
#include <fmt/format.h>
#include <map>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr Phase kRequest = 0;
constexpr Phase kReply = 1;
// Outgoing::kind of a reply, which selects the mixing weight. Requests use kRequest.
constexpr std::uint16_t kHalf = 1;
constexpr std::uint16_t kThird = 2;

class AdPsgd final : public Mixer {
 public:
  explicit AdPsgd(const MixerSetup& setup) : setup_(setup), delta_(setup.scratch()) {}

  std::string_view name() const override { return "ad-psgd"; }
  MixerTraits traits() const override { return {.asynchronous = true}; }
  std::size_t payload_capacity() const override { return setup_.compressor->capacity(*setup_.layout); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    const auto& neighbours = info.edges->out;
    if (neighbours.empty()) return {};
    Random random(setup_.seed, Purpose::partner, info.self, info.round);
    const PeerId partner = neighbours[random.below(neighbours.size())].peer;
    Plan plan;
    plan.send.push_back({.id = 0, .phase = kRequest, .kind = kRequest, .to = {partner}});
    plan.await.push_back({partner, kReply});
    partner_ = partner;
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    Scratch decoded = setup_.scratch();
    // A reply has the round of its request, so both models get the same dither.
    const PeerId requester = what.kind == kRequest ? info.self : what.to.front();
    const std::uint64_t dither = mix_seed(mix_seed(setup_.seed, info.round), requester);
    if (what.kind == kRequest) {
      Scratch& sent = sent_.emplace(what.to.front(), setup_.scratch()).first->second;
      return encode_vector(stream, setup_, snapshot_, dither, out, sent.span());
    }
    const auto asked = requests_.find(what.to.front());
    GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                        encode_vector(stream, setup_, snapshot_, dither, out, decoded.span()));
    move(stream, what.kind, asked->second.span(), decoded.span());
    requests_.erase(asked);
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo&, std::span<const Arrival> arrivals) override {
    Scratch received = setup_.scratch();
    const Arrival& arrival = arrivals.front();
    const auto sent = sent_.find(arrival.from);
    if (sent != sent_.end() && (arrival.header.kind == kHalf || arrival.header.kind == kThird)) {
      GOSSAMER_TRY(decode_vector(stream, setup_, arrival, received.span()));
      move(stream, arrival.header.kind, received.span(), sent->second.span());
      sent_.erase(sent);
      if (partner_ == arrival.from) partner_.reset();
      return Plan{};
    }
    if (arrival.header.kind != kRequest || requests_.contains(arrival.from))
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a duplicate request or a payload of unknown kind {}",
                              arrival.from, arrival.header.kind));
    GOSSAMER_TRY(decode_vector(stream, setup_, arrival, received.span()));
    requests_.emplace(arrival.from, std::move(received));
    Plan plan;
    plan.send.push_back({.id = 0, .phase = kReply, .kind = partner_ ? kThird : kHalf, .to = {arrival.from}});
    return plan;
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return take_correction(stream, delta_, add);
  }

  // Discards the requests from and to peers that left.
  void view(const View&, const Topology&, std::span<const PeerId> changed) override {
    for (const PeerId peer : changed) {
      requests_.erase(peer);
      sent_.erase(peer);
    }
  }

 private:
  void move(Stream& stream, std::uint16_t kind, std::span<const float> theirs, std::span<const float> own) {
    add_difference(stream, 0, kind == kThird ? 1 / 3.f : 0.5f, theirs, own, delta_.span());
  }

  MixerSetup setup_;
  std::span<const float> snapshot_;     // changes with every correction
  std::map<PeerId, Scratch> sent_;      // the vectors of the open requests, by partner
  Scratch delta_;                       // the correction, until result()
  std::map<PeerId, Scratch> requests_;  // requests waiting for a reply
  std::optional<PeerId> partner_;       // of the latest request, until it replies
};

Result<std::unique_ptr<Mixer>> make_ad_psgd(const MixerSetup& setup) {
  return std::make_unique<AdPsgd>(setup);
}

}  // namespace

Algorithm ad_psgd_algorithm() {
  return {.name = "ad-psgd",
          .summary = "Each peer averages with a random neighbour asynchronously, without shared rounds.",
          .source = "Lian et al., ICML 2018, arXiv 1710.06952",
          .keeps_mean = true,
          .asynchronous = true,
          .codecs = kModelCodecs,
          .elastic = true,
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = {.codec = CodecId::dither8},
                          .exact_steps = kTunedExactSteps},
          .make = make_ad_psgd};
}

}  // namespace gossamer
