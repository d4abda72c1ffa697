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
// would merely swap models. The partner is sampled from this round's out-neighbours, so the paper's
// *passive* peers, which only reply, are those without outgoing edges.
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
  explicit AdPsgd(const MixerSetup& setup) : setup_(setup), correction_(setup.scratch()) {}

  std::string_view name() const override { return "ad-psgd"; }
  MixerTraits traits() const override {
    return {.asynchronous = true, .mixes_in_one_pass = true, .two_way_edges = true};
  }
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
    const PeerId receiver = what.to.front();
    const std::span<float> words = floats_in(out, payload_capacity() / sizeof(float));
    if (what.kind == kRequest) {
      GOSSAMER_TRY_ASSIGN(Scratch request, encode_model(stream, snapshot_, info.round, info.self));
      copy(stream, request.span(), words);
      requests_.emplace(receiver, std::move(request));
    } else {
      copy(stream, replies_.at(receiver).span(), words);
      replies_.erase(receiver);
    }
    return Encoded{payload_capacity(), setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    return receive(stream, info, arrivals.front(), vector,
                   {.x = vector, .out = vector, .squared_norm = info.squared_norm});
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return receive(stream, info, arrivals.front(), snapshot_, {.out = correction_.span()});
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return take_correction(stream, correction_, add);
  }

  // Discards the exchanges with peers that left.
  void view(const View&, const Topology&, std::span<const PeerId> changed) override {
    for (const PeerId peer : changed) {
      replies_.erase(peer);
      close_request(peer);
    }
  }

 private:
  // A reply has the round of its request, so both models get the same dither. The supported codecs always
  // fill their capacity.
  Result<Scratch> encode_model(Stream& stream, std::span<const float> model, Round round, PeerId requester) {
    Scratch payload(setup_.pool, setup_.stream, payload_capacity() / sizeof(float));
    const std::uint64_t dither = mix_seed(mix_seed(setup_.seed, round), requester);
    GOSSAMER_TRY(setup_.compressor->encode_from(stream, {.x = model, .deferred = true}, *setup_.layout,
                                                dither, std::as_writable_bytes(payload.span())));
    return payload;
  }

  // Handles a reply or a request. `model` is this peer's, and `into` says where the correction goes.
  Result<Plan> receive(Stream& stream, const RoundInfo& info, const Arrival& arrival,
                       std::span<const float> model, const MixInto& into) {
    GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
    const bool is_reply = arrival.header.kind == kHalf || arrival.header.kind == kThird;
    if (is_reply && requests_.contains(arrival.from)) {
      GOSSAMER_TRY(move_towards(stream, arrival, arrival.header.kind, requests_.at(arrival.from), into));
      close_request(arrival.from);
      return Plan{};
    }
    if (arrival.header.kind != kRequest || replies_.contains(arrival.from))
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a duplicate request or a payload of unknown kind {}",
                              arrival.from, arrival.header.kind));

    // The reply is encoded at once, so the request can be mixed straight from its mailbox.
    const std::uint16_t kind = partner_ ? kThird : kHalf;
    GOSSAMER_TRY_ASSIGN(Scratch reply, encode_model(stream, model, info.round, arrival.from));
    GOSSAMER_TRY(move_towards(stream, arrival, kind, reply, into));
    replies_.emplace(arrival.from, std::move(reply));
    Plan plan;
    plan.send.push_back({.id = 0, .phase = kReply, .kind = kind, .to = {arrival.from}});
    return plan;
  }

  // Both ends take the difference between the same two payloads, so rounding does not change the mean.
  Result<> move_towards(Stream& stream, const Arrival& theirs, std::uint16_t kind, Scratch& own,
                        MixInto into) {
    const MixedPayload payload{theirs.bytes.range(), kind == kThird ? 1.0 / 3 : 0.5};
    into.own = std::as_bytes(own.span());
    return setup_.compressor->mix(stream, {&payload, 1}, *setup_.layout, into);
  }

  void close_request(PeerId partner) {
    requests_.erase(partner);
    if (partner_ == partner) partner_.reset();
  }

  MixerSetup setup_;
  std::span<const float> snapshot_;     // changes with every correction
  std::map<PeerId, Scratch> requests_;  // the payloads of this peer's open requests, by partner
  std::map<PeerId, Scratch> replies_;   // the payloads of its unsent replies, by requester
  Scratch correction_;                  // from arrived() to result()
  std::optional<PeerId> partner_;       // of the latest request, until it replies or leaves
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
          .two_way_edges = true,
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = {.codec = CodecId::dither8},
                          .exact_steps = kTunedExactSteps,
                          .max_planned_fragments = 8},
          .traffic =
              [](const MixerSetup&) {
                return TrafficPlan{.keeps_own_payload = true, .holds_only_payloads = true};
              },
          .make = make_ad_psgd};
}

}  // namespace gossamer
