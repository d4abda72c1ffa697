// CHOCO-SGD: Koloskova, Stich, Jaggi, ICML 2019; Koloskova, Lin, Stich, Jaggi, ICLR 2020.
//
// Both ends of an edge hold the same replica h of the sender's model. The sender compresses the difference
// between its model and the replica. Both ends add the *decoded* difference to the replica. Models move
// towards the neighbours' replicas:
//
//     q_i = Q(x_i - h_i);   h_i += q_i  at i and at its neighbours
//     x_i += gamma * sum_j w_ij (h_j - h_i)
//
// This is the order of the ICML paper: exchange, then gossip. `overlap: delayed` gives the order of the ICLR
// paper. Momentum and weight decay are left to the local optimizer.
//
// If all peers share an initial model, start() copies it to the replicas, which keeps the first differences
// small. Otherwise replicas start at 0, as in the papers.
//
// Replicas are stored in one of two forms:
//
//  * aggregate: this peer's replica and one weighted sum over all neighbours (aggregate.h). Requires a
//    constant W, and is used whenever the run permits it.
//  * per edge: one replica and one payload for each direction of each edge. Supports time-varying graphs and
//    preserves the mean, because one end of an edge adds gamma w (h_ji - h_ij) and the other subtracts it.
//    On a directed edge, the receiver adds gamma w h and the sender subtracts it, so W must be doubly
//    stochastic but need not be symmetric.
#include "gossip/mixers/choco.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cmath>
#include <map>

#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/mixers.h"
#include "gossip/mixers/replica_store.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::uint16_t kHashed = 1;  // Outgoing::kind: 8 bytes of replica hash follow the payload

constexpr AlgorithmOption kChocoOptions[] = {kChocoStepSize, kReplicaDtype};

bool has_bf16_replicas(const MixerSetup& setup) { return kReplicaDtype.choice(setup) == "bf16"; }

class Choco : public Mixer {
 public:
  explicit Choco(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "choco-sgd"; }
  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override {
    return setup_.compressor->capacity(*setup_.layout) + kNumberSize;
  }

 protected:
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
  float gamma() const { return static_cast<float>(step_size_); }

  MixerSetup setup_;
  const double step_size_ = kChocoStepSize.number(setup_);
  std::span<const float> snapshot_;
};

class ChocoPerEdge final : public Choco {
 public:
  explicit ChocoPerEdge(const MixerSetup& setup)
      : Choco(setup), replicas_(setup_, has_bf16_replicas(setup)), sum_(setup.scratch()) {}

  void start(std::span<const float> common) override { replicas_.start(common); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    paired_.clear();
    Plan plan;
    for (const Edge& edge : info.edges->out)
      plan.send.push_back({.id = edge.peer, .phase = 0, .kind = kind(), .to = {edge.peer}});
    for (const Edge& edge : info.edges->in) plan.await.push_back({edge.peer, 0});
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    const ReplicaStore::Key key{what.to.front(), Replica::own};
    Scratch scratch = setup_.scratch();
    GOSSAMER_TRY_ASSIGN(const std::span<float> own, replicas_.checkout(key, scratch));
    const EncodeInput input{.source = EncodeOf::difference, .x = snapshot_, .memory = own, .deferred = true};
    GOSSAMER_TRY_ASSIGN(std::size_t used,
                        setup_.compressor->encode_from(stream, input, *setup_.layout,
                                                       codec_seed(setup_, info, what.id), out));
    GOSSAMER_TRY(replicas_.commit(key, own));
    if (what.kind & kHashed) {
      put_number(stream, hash_of(replicas_.storage(key)), out.subspan(used));
      used += kNumberSize;
    }
    return Encoded{used, setup_.compressor->codec(), setup_.layout->size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    Scratch their_scratch = setup_.scratch(), own_scratch = setup_.scratch();
    for (const Arrival& arrival : arrivals) {
      const ReplicaStore::Key key{arrival.from, Replica::theirs};
      GOSSAMER_TRY_ASSIGN(const auto q, codec_bytes(arrival));
      GOSSAMER_TRY_ASSIGN(const std::span<float> theirs, replicas_.checkout(key, their_scratch));
      const Edge edge{arrival.from, weight_from(*info.edges, arrival.from)};
      const WeightedPayload payload{q, gamma() * static_cast<float>(edge.weight)};
      std::span<float> own;
      if (const Edge* const out = counterpart(edge, *info.edges)) {
        paired_.push_back(out->peer);
        GOSSAMER_TRY_ASSIGN(own, replicas_.checkout({out->peer, Replica::own}, own_scratch));
      }
      // theirs += q; sum += weight (theirs - own). One pass suffices unless `theirs` is rounded in between.
      if (!own.empty() && !replicas_.rounds()) {
        GOSSAMER_TRY(setup_.compressor->decode(stream, {&payload, 1}, *setup_.layout,
                                               {.target = DecodeTo::replica,
                                                .out = theirs,
                                                .local = own,
                                                .sum = sum(stream),
                                                .deferred = true}));
      } else {
        const WeightedPayload difference{q};
        GOSSAMER_TRY(setup_.compressor->decode(stream, {&difference, 1}, *setup_.layout,
                                               {.out = theirs, .deferred = true}));
        GOSSAMER_TRY(replicas_.commit(key, theirs));
        if (own.empty())
          axpy(stream, payload.weight, theirs, sum(stream));
        else
          add_difference(stream, payload.weight, theirs, own, sum(stream));
      }
      GOSSAMER_TRY(verify(stream, arrival, replicas_.storage(key)));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    Scratch scratch = setup_.scratch();
    for (const Edge& edge : info.edges->out) {
      if (mirrored(edge, info.edges->in) || is_paired(edge)) continue;
      // encode() has just validated this replica, so only a device error can occur, which the stream reports.
      if (const auto own = replicas_.checkout({edge.peer, Replica::own}, scratch))
        axpy(stream, -gamma() * static_cast<float>(edge.weight), *own, sum(stream));
    }
    copy(stream, sum(stream), add);
    sum_.release();
    return Affine{};
  }

  void view(const View& view, const Topology&, std::span<const PeerId> changed) override {
    replicas_.change_view(view, changed);
  }

  std::span<const float> replica(PeerId peer, Replica which) const override {
    return replicas_.storage({peer, which});
  }

  void save(Writer& writer) const override { replicas_.save(writer); }
  Result<> load(Reader& reader) override {
    replicas_.load(reader);
    return reader.ok() ? Result<>{} : fail(Errc::corrupt, "the checkpoint has invalid state for choco-sgd");
  }

 private:
  // Whether the edge has both directions with the same weight.
  static bool mirrored(const Edge& edge, const std::vector<Edge>& others) {
    return std::find(others.begin(), others.end(), edge) != others.end();
  }

  bool is_paired(const Edge& out) const { return std::ranges::count(paired_, out.peer) > 0; }

  // The outgoing edge whose replica is subtracted in the same pass as that of `in`: its reverse, or else an
  // unused directed edge with the same weight.
  const Edge* counterpart(const Edge& in, const Neighbourhood& edges) const {
    const bool has_reverse = mirrored(in, edges.out);
    const auto found = std::ranges::find_if(edges.out, [&](const Edge& out) {
      return has_reverse ? out == in : out.weight == in.weight && !mirrored(out, edges.in) && !is_paired(out);
    });
    return found == edges.out.end() ? nullptr : &*found;
  }

  std::span<float> sum(Stream& stream) {
    if (!sum_.acquired()) clear(stream, sum_.span());
    return sum_.span();
  }

  ReplicaStore replicas_;
  Scratch sum_;
  std::vector<PeerId> paired_;  // the receivers whose replicas arrived() has subtracted in this round
};

class ChocoAggregate final : public Choco {
 public:
  explicit ChocoAggregate(const MixerSetup& setup) : Choco(setup), models_(setup) {}

  MixerTraits traits() const override { return {.mixes_in_one_pass = true}; }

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
    return models_.add(stream, info, arrivals);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    add_correction(stream, {.wide = models_.sum(), .step = step_size_}, {}, add, info.squared_norm);
    return Affine{.norm_accumulated = true};
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    return models_.add(stream, info, arrivals,
                       {.step = step_size_, .x = vector, .out = vector, .squared_norm = info.squared_norm});
  }

  void save(Writer& writer) const override { models_.save(writer); }
  Result<> load(Reader& reader) override {
    models_.load(reader);
    return reader.ok() ? Result<>{} : fail(Errc::corrupt, "the checkpoint has invalid state for choco-sgd");
  }

 private:
  Aggregate models_;
};

bool uses_edge_replicas(const MixerSetup& setup) {
  return setup.topology->period() != 1 || setup.elastic || has_bf16_replicas(setup) || setup.edge_replicas;
}

double choco_state_vectors(const MixerSetup& setup) {
  return uses_edge_replicas(setup) ? ReplicaStore::max_vectors(setup, has_bf16_replicas(setup)) : 3;
}

Result<std::unique_ptr<Mixer>> make_choco(const MixerSetup& setup) {
  if (uses_edge_replicas(setup)) return std::make_unique<ChocoPerEdge>(setup);
  return std::make_unique<ChocoAggregate>(setup);
}

}  // namespace

// The constants here and in the rules of related algorithms come from sweeps of the step size for each codec.
double choco_step_size(const MixerSetup& setup) {
  const double contraction = setup.compressor->contraction(*setup.layout);
  switch (setup.compressor->codec()) {
    case CodecId::top_k: return std::pow(contraction, 0.6);
    case CodecId::random_k: return contraction;
    case CodecId::low_rank: return std::pow(contraction, 0.8);
    // The contraction bound is far too loose. Outer momentum accumulates this codec's errors, which do not
    // shrink near consensus.
    case CodecId::sign: return 0.5 * (1 - setup.outer.momentum);
    case CodecId::threshold: return 1;  // has no contraction bound
    case CodecId::qsgd:
      return setup.compression.norm == Norm::two ? contraction : std::pow(contraction, 0.25);
    default: return std::pow(contraction, 0.25);
  }
}

Algorithm choco_algorithm() {
  return {.name = "choco-sgd",
          .summary =
              "Gossip on compressed differences between each model and a replica that its neighbours track.",
          .source = "Koloskova et al., ICML 2019 and ICLR 2020, arXiv 1902.00340 and 1907.09356",
          .weights = Weights::doubly,
          .keeps_mean = true,
          .lossy_codecs = true,
          .elastic = true,
          .looks_ahead = true,
          .options = kChocoOptions,
          .preset = {.compression = kChocoCodec},
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = kChocoCodec,
                          .exact_steps = kTunedExactSteps},
          .traffic =
              [](const MixerSetup& setup) { return TrafficPlan{.converts_state = has_bf16_replicas(setup)}; },
          .graph_state_vectors = choco_state_vectors,
          .make = make_choco};
}

}  // namespace gossamer
