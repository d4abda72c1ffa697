// CHOCO-SGD: Koloskova, Stich, Jaggi, ICML 2019; Koloskova, Lin, Stich, Jaggi, ICLR 2020.
//
// Both ends of an edge hold the same replica h of the sender's model.  The sender compresses the difference
// between its model and the replica.  Both ends add the *decoded* difference to the replica.  Models move
// towards the neighbours' replicas:
//
//     q_i = Q(x_i - h_i);   h_i += q_i  at i and at its neighbours
//     x_i += gamma * sum_j w_ij (h_j - h_i)
//
// (the order of the ICML paper: exchange, then gossip; with `overlap: delayed` the same lines are the
// order of the ICLR paper).  Momentum and weight decay belong to the local step and are not touched.
//
// If all peers start from one model, replicas start there too (start()), so the first differences are as
// small as later ones.  Otherwise replicas start at 0, as in the papers.
//
// Two forms:
//
// * aggregate: one own replica and one sum for all neighbours (aggregate.h).  Correct only while W never
//   changes, so it is rejected on schedules.
// * per edge: a replica for each direction of each edge, touched when that edge is active.  One payload per
//   edge.  Works on any schedule and preserves the mean exactly: one end of an edge adds gamma w (h_ji -
//   h_ij), the other end subtracts it.  If an edge has only one direction, its head adds gamma w h and its
//   tail subtracts it, so W need only be doubly stochastic.
#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cmath>
#include <map>

#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::uint16_t kHashed = 1;  // Outgoing::kind: 8 bytes of replica hash follow the payload

class Choco : public Mixer {
 public:
  explicit Choco(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "choco-sgd"; }
  MixerTraits traits() const override { return {.exactly_once = true}; }
  std::size_t payload_capacity() const override {
    return setup_.compressor->capacity(*setup_.layout) + kNumberSize;
  }

 protected:
  Result<Encoded> encode_towards(Stream& stream, const RoundInfo& info, const Outgoing& what,
                                 std::span<const float> x, std::span<float> replica,
                                 std::span<std::byte> out) {
    GOSSAMER_TRY_ASSIGN(std::size_t used,
                        setup_.compressor->encode_difference(stream, x, replica, *setup_.layout,
                                                             codec_seed(setup_, info, what.id), out));
    if (what.kind & kHashed) {
      put_number(stream, hash_of(replica), out.subspan(used));
      used += kNumberSize;
    }
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  // Returns the payload without its optional trailing hash.
  Result<std::span<const std::byte>> codec_bytes(const Arrival& arrival) const {
    GOSSAMER_TRY(check_payload(arrival, setup_.compressor->codec(), setup_.layout->size()));
    if (!(arrival.header.kind & kHashed)) return arrival.bytes.range();
    if (arrival.bytes.size() < kNumberSize)
      return fail(Errc::corrupt, fmt::format("peer {} sent a payload too short for its hash", arrival.from));
    return arrival.bytes.range().first(arrival.bytes.size() - kNumberSize);
  }

  // Compares a replica with the hash in the payload.
  Result<> verify(Stream& stream, const Arrival& arrival, std::span<const float> replica) const {
    if (!(arrival.header.kind & kHashed)) return {};
    const auto behind = arrival.bytes.range().last(kNumberSize);
    GOSSAMER_TRY_ASSIGN(const auto theirs, get_number<std::uint64_t>(stream, behind));
    if (theirs != hash_of(replica))
      return fail(
          Errc::corrupt,
          fmt::format("replica mismatch with peer {} in round {}: a difference was lost or applied twice",
                      arrival.from, arrival.header.round));
    return {};
  }

  std::uint64_t hash_of(std::span<const float> replica) const {
    return XXH3_64bits(OnHost<float>(setup_.stream, replica).span().data(), replica.size_bytes());
  }
  std::uint16_t kind() const { return setup_.verify_replicas ? kHashed : 0; }
  float gamma() const { return static_cast<float>(setup_.step_size); }

  MixerSetup setup_;
  std::span<const float> snapshot_;
};

class ChocoPerEdge final : public Choco {
 public:
  explicit ChocoPerEdge(const MixerSetup& setup) : Choco(setup), sum_(setup.stream, setup.layout->size()) {}

  void start(std::span<const float> common) override {
    common_ = Buffer<float>(setup_.stream, common.size());
    copy(setup_, common, common_.span());
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    clear(stream, sum_.span());
    Plan plan;
    for (const Edge& edge : info.edges->out)
      plan.send.push_back({.id = edge.peer, .phase = 0, .kind = kind(), .to = {edge.peer}});
    for (const Edge& edge : info.edges->in) plan.await.push_back({edge.peer, 0});
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return encode_towards(stream, info, what, snapshot_, replicas(what.to.front()).own.span(), out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    auto edge = info.edges->in.begin();
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY_ASSIGN(const auto bytes, codec_bytes(arrival));
      Replicas& pair = replicas(arrival.from);
      while (edge->peer != arrival.from) ++edge;
      const WeightedPayload q{bytes, gamma() * static_cast<float>(edge->weight)};
      if (mirrored(*edge, info.edges->out)) {  // theirs += q;  sum += weight (theirs - own)
        GOSSAMER_TRY(setup_.compressor->decode(stream, {&q, 1}, *setup_.layout,
                                               {.target = DecodeTo::replica,
                                                .out = pair.theirs.span(),
                                                .local = pair.own.span(),
                                                .sum = sum_.span()}));
      } else {
        GOSSAMER_TRY(setup_.compressor->add_decoded(stream, bytes, *setup_.layout, 1, pair.theirs.span()));
        axpy(stream, q.weight, pair.theirs.span(), sum_.span());
      }
      GOSSAMER_TRY(verify(stream, arrival, pair.theirs.span()));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    for (const Edge& edge : info.edges->out)
      if (!mirrored(edge, info.edges->in))
        axpy(stream, -gamma() * static_cast<float>(edge.weight), replicas(edge.peer).own.span(), sum_.span());
    return additive_correction(stream, sum_.span(), add);
  }

  // Replicas shared with a joining peer start at 0, because it does not know the initial model.
  void view(const View& view, const Topology&, std::span<const PeerId> changed) override {
    for (const PeerId peer : changed) edges_.erase(peer);
    incarnations_ = view.incarnations;
  }

  std::span<const float> replica(PeerId peer, Replica which) const override {
    const auto found = edges_.find(peer);
    if (found == edges_.end()) return {};
    return which == Replica::own ? found->second.own.span() : found->second.theirs.span();
  }

  void save(Writer& writer) const override {
    save_vector(setup_, writer, common_);
    writer.put<std::uint64_t>(edges_.size());
    for (const auto& [peer, pair] : edges_) {
      writer.put(peer);
      save_vector(setup_, writer, pair.own);
      save_vector(setup_, writer, pair.theirs);
    }
  }

  Result<> load(Reader& reader) override {
    edges_.clear();
    const bool none = Reader(reader).get<std::uint64_t>() == 0;
    common_ = Buffer<float>(setup_.stream, none ? 0 : setup_.layout->size());
    load_vector(setup_, reader, common_);
    for (auto left = reader.get<std::uint64_t>(); left > 0 && reader.ok(); --left) {
      Replicas& pair = replicas(reader.get<PeerId>());
      load_vector(setup_, reader, pair.own);
      load_vector(setup_, reader, pair.theirs);
    }
    return reader.ok() ? Result<>{} : fail(Errc::corrupt, "the checkpoint has invalid state for choco-sgd");
  }

 private:
  struct Replicas {
    Buffer<float> own;     // the neighbour's replica of this peer's model
    Buffer<float> theirs;  // replica of the neighbour's model
  };

  // Whether the edge has both directions with the same weight.
  static bool mirrored(const Edge& edge, const std::vector<Edge>& others) {
    return std::find(others.begin(), others.end(), edge) != others.end();
  }

  Replicas& replicas(PeerId peer) {
    auto found = edges_.find(peer);
    if (found == edges_.end()) {
      found = edges_
                  .emplace(peer, Replicas{Buffer<float>(setup_.stream, setup_.layout->size()),
                                          Buffer<float>(setup_.stream, setup_.layout->size())})
                  .first;
      if (common_.size() > 0 && (incarnations_.empty() || incarnations_[peer] == 1)) {
        copy(setup_, common_.span(), found->second.own.span());
        copy(setup_, common_.span(), found->second.theirs.span());
      }
    }
    return found->second;
  }

  Buffer<float> common_;  // initial value of new replicas; zeros if empty
  std::map<PeerId, Replicas> edges_;
  std::vector<Incarnation> incarnations_;  // by rank; empty: all are in their first incarnation
  Buffer<float> sum_;
};

class ChocoAggregate final : public Choco {
 public:
  explicit ChocoAggregate(const MixerSetup& setup) : Choco(setup), models_(setup) {}

  void start(std::span<const float> common) override { models_.start(common); }

  // Payloads carry no hash, because receivers store only the aggregate.
  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    return exchange_with_neighbours(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing&,
                         std::span<std::byte> out) override {
    GOSSAMER_TRY_ASSIGN(const std::size_t used, models_.encode(stream, info, snapshot_, out));
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) {
      GOSSAMER_TRY_ASSIGN(const auto bytes, codec_bytes(arrival));
      GOSSAMER_TRY(models_.add(stream, weight_from(*info.edges, arrival.from), bytes));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    return Affine{.squared_norm = narrow(stream, setup_.step_size, models_.sum(), add)};
  }

  void save(Writer& writer) const override { models_.save(writer); }
  Result<> load(Reader& reader) override {
    models_.load(reader);
    return reader.ok() ? Result<>{} : fail(Errc::corrupt, "the checkpoint has invalid state for choco-sgd");
  }

 private:
  Aggregate models_;
};

Result<std::unique_ptr<Mixer>> make_choco(const MixerSetup& setup) {
  if (!(setup.step_size > 0 && setup.step_size <= 1))
    return fail(Errc::invalid_argument,
                fmt::format("choco-sgd requires 0 < mixing.step_size <= 1, got {}", setup.step_size));
  const bool is_static = setup.topology->period() == 1;
  if (setup.replicas == ReplicaForm::aggregate && !is_static)
    return fail(Errc::invalid_argument,
                fmt::format("mixing.replicas: aggregate requires a static graph, but {} is time-varying; use "
                            "mixing.replicas: per-edge, or a static graph",
                            setup.topology->name()));
  if (setup.replicas == ReplicaForm::aggregate && setup.elastic)
    return fail(Errc::invalid_argument,
                "mixing.replicas: aggregate does not support membership.mode: elastic; use mixing.replicas: "
                "per-edge");
  if (setup.replicas == ReplicaForm::per_edge || !is_static || setup.elastic)
    return std::make_unique<ChocoPerEdge>(setup);
  return std::make_unique<ChocoAggregate>(setup);
}

}  // namespace

Algorithm choco_algorithm() {
  return {.name = "choco-sgd",
          .summary =
              "Gossip on compressed differences between each model and a replica that its neighbours track.",
          .source = "Koloskova et al., ICML 2019 and ICLR 2020, arXiv 1902.00340 and 1907.09356",
          .weights = Weights::doubly,
          .keeps_mean = true,
          .lossy_codecs = true,
          .elastic = true,
          .step_size = true,
          .make = make_choco};
}

}  // namespace gossamer
