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
//
// Elastic runs use the second form, with three rules that keep faults from changing the models:
//
//  * A correction consists only of differences between an incoming and an outgoing replica. If a fault
//    removes a directed edge, the weight that is left without a counterpart is not mixed.
//  * An edge that is new in a view starts with an exact copy of the sender's model, because the compression
//    error of whole weights would be far larger than the distance between the models. The copy is cut into
//    slices of the size of a payload. They take the place of the first differences, one per exchange, and the
//    edge mixes once a difference has brought the copy up to date, or at once if there is only one slice.
//    This needs a periodic graph, which repeats each edge within a known number of rounds.
//  * While slices may be on their way, only edges with both directions mix. The others preserve the mean only
//    as whole cycles, and a peer does not know whether its cycle has a new edge.
#include "gossip/mixers/choco.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cmath>
#include <map>
#include <set>
#include <utility>

#include "gossip/algorithms.h"
#include "gossip/mixers/aggregate.h"
#include "gossip/mixers/mixers.h"
#include "gossip/mixers/replica_store.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Values of Outgoing::kind.
constexpr std::uint16_t kHashed = 1;        // 8 bytes of replica hash follow the payload
constexpr std::uint16_t kReplicaSlice = 2;  // the payload is a slice of a new edge's replica
constexpr int kSliceNumberShift = 2;        // the other bits then hold the number of the slice

// Limits the slices of a replica if the codec's payloads are extremely small.
constexpr std::size_t kMaxReplicaSlices = 4096;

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
          fmt::format("replica mismatch with peer {} in exchange {}: a difference was lost or applied twice",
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

  std::size_t payload_capacity() const override {
    if (!setup_.elastic) return Choco::payload_capacity();
    const std::size_t slice = replicas_.storage_size() / kMaxReplicaSlices + 1;
    return std::max(Choco::payload_capacity(), slice * sizeof(float));
  }

  void start(std::span<const float> common) override { replicas_.start(common); }

  Plan begin(Stream&, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    if (rounds_of_copying_ > 0) copying_until_ = info.round + std::exchange(rounds_of_copying_, 0);
    return plan(*info.edges);
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    const ReplicaStore::Key key{what.to.front(), Replica::own};
    if (what.kind & kReplicaSlice) return encode_slice(stream, key, out);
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
    // The replicas of these edges are now up to date.
    unmatched_ = info.edges->out;
    if (!copies_at_once_)
      std::erase_if(unmatched_, [this](const Edge& out) { return new_receivers_.contains(out.peer); });
    mixes_only_pairs_ = info.round < copying_until_;
    for (const Arrival& arrival : arrivals) {
      const ReplicaStore::Key key{arrival.from, Replica::theirs};
      const bool is_new = is_incomplete(key);
      if (is_new ? arrival.header.kind != next_slice_kind(key) : (arrival.header.kind & kReplicaSlice) != 0)
        return fail(
            Errc::corrupt,
            fmt::format("replica mismatch with peer {} in exchange {}: their edge is new at only one end",
                        arrival.from, arrival.header.round));
      const Edge in{arrival.from, weight_from(*info.edges, arrival.from)};
      if (is_new)
        GOSSAMER_TRY(receive_slice(stream, arrival, in));
      else
        GOSSAMER_TRY(receive_difference(stream, arrival, in));
    }
    return Plan{};
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo&, std::span<float> add) override {
    copy(stream, sum(stream), add);
    sum_.release();
    return Affine{};
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    replicas_.change_view(view, graph, changed);
    std::erase_if(slices_done_, [this](const auto& entry) { return replicas_.is_missing(entry.first); });
    // All members derive this from the view alone. Each edge is used at least once per period.
    const bool all_have_initial_model = view.first_round == 0 && std::ranges::max(view.incarnations) <= 1;
    if (!copies_at_once_ && !all_have_initial_model) rounds_of_copying_ = slice_count_ * graph.period();
  }

  std::span<const float> replica(PeerId peer, Replica which) const override {
    if (which == Replica::theirs && is_incomplete({peer, which})) return {};
    return replicas_.storage({peer, which});
  }

  void save(const StateWriter& writer) const override { replicas_.save(writer); }
  Result<> load(const StateReader& reader) override { return replicas_.load(reader); }

 private:
  bool is_incomplete(ReplicaStore::Key key) const {
    return replicas_.is_missing(key) || slices_done_.contains(key);
  }

  std::size_t next_slice(ReplicaStore::Key key) const {
    const auto found = slices_done_.find(key);
    return found == slices_done_.end() ? 0 : found->second;
  }
  std::uint16_t next_slice_kind(ReplicaStore::Key key) const {
    return static_cast<std::uint16_t>(kReplicaSlice | next_slice(key) << kSliceNumberShift);
  }
  void count_slice(ReplicaStore::Key key) {
    if (++slices_done_[key] == slice_count_) slices_done_.erase(key);
  }

  // The part of a replica's storage that is copied next.
  std::span<float> slice_of(ReplicaStore::Key key) {
    const std::span<float> rest = replicas_.writable_storage(key).subspan(next_slice(key) * slice_size_);
    return rest.first(std::min(slice_size_, rest.size()));
  }

  Plan plan(const Neighbourhood& edges) {
    Plan plan;
    new_receivers_.clear();
    for (const Edge& edge : edges.out) {
      const ReplicaStore::Key key{edge.peer, Replica::own};
      const bool is_new = is_incomplete(key);
      plan.send.push_back(
          {.id = edge.peer, .kind = is_new ? next_slice_kind(key) : kind(), .to = {edge.peer}});
      if (is_new) new_receivers_.insert(edge.peer);
    }
    for (const Edge& edge : edges.in) plan.await.push_back({edge.peer});
    return plan;
  }

  Result<Encoded> encode_slice(Stream& stream, ReplicaStore::Key key, std::span<std::byte> out) {
    if (next_slice(key) == 0) GOSSAMER_TRY(replicas_.create(key, snapshot_));
    const std::span<const float> slice = slice_of(key);
    copy(stream, slice, floats_in(out, slice.size()));
    count_slice(key);
    return Encoded{slice.size_bytes(), CodecId::none, slice.size()};
  }

  // Stores a slice of a new replica. Mixes with a complete replica if it is from this round.
  Result<> receive_slice(Stream& stream, const Arrival& arrival, const Edge& in) {
    const ReplicaStore::Key key{in.peer, Replica::theirs};
    const std::span<float> slice = slice_of(key);
    GOSSAMER_TRY(check_payload(arrival, CodecId::none, slice.size()));
    if (arrival.bytes.size() != slice.size_bytes())
      return fail(Errc::corrupt, fmt::format("peer {} sent a slice of {} bytes, expected {}", in.peer,
                                             arrival.bytes.size(), slice.size_bytes()));
    copy(stream, {reinterpret_cast<const float*>(arrival.bytes.address()), slice.size()}, slice);
    count_slice(key);
    if (is_incomplete(key)) return {};

    Scratch scratch = setup_.scratch();
    GOSSAMER_TRY_ASSIGN(const std::span<float> theirs, replicas_.checkout(key, scratch));
    if (!all_finite(stream, theirs))
      return fail(Errc::corrupt, fmt::format("peer {} sent a model that is not finite", in.peer));
    if (!copies_at_once_) return {};
    return add_differences(stream, theirs, take_counterparts(in));
  }

  // Adds a compressed difference to the sender's replica, and mixes with that replica.
  Result<> receive_difference(Stream& stream, const Arrival& arrival, const Edge& in) {
    const ReplicaStore::Key key{in.peer, Replica::theirs};
    Scratch their_scratch = setup_.scratch();
    Scratch own_scratch = setup_.scratch();
    GOSSAMER_TRY_ASSIGN(const auto q, codec_bytes(arrival));
    GOSSAMER_TRY_ASSIGN(const std::span<float> theirs, replicas_.checkout(key, their_scratch));
    const std::vector<Edge> counterparts = take_counterparts(in);
    if (counterparts.size() == 1 && !replicas_.rounds()) {  // one pass does both
      const Edge& out = counterparts.front();
      GOSSAMER_TRY_ASSIGN(const auto own, replicas_.checkout({out.peer, Replica::own}, own_scratch));
      const WeightedPayload payload{q, coefficient(out)};
      GOSSAMER_TRY(setup_.compressor->decode(
          stream, {&payload, 1}, *setup_.layout,
          {.target = DecodeTo::replica, .out = theirs, .local = own, .sum = sum(stream), .deferred = true}));
    } else {
      const WeightedPayload difference{q};
      GOSSAMER_TRY(setup_.compressor->decode(stream, {&difference, 1}, *setup_.layout,
                                             {.out = theirs, .deferred = true}));
      GOSSAMER_TRY(replicas_.commit(key, theirs));
      GOSSAMER_TRY(add_differences(stream, theirs, counterparts));
    }
    return verify(stream, arrival, replicas_.storage(key));
  }

  // Returns the outgoing edges whose replicas are subtracted from that of `in`, starting with its reverse.
  // Their weights are taken from unmatched_, and sum to that of `in` unless a fault has removed an edge.
  std::vector<Edge> take_counterparts(Edge in) {
    const auto reverse = std::ranges::find(unmatched_, in.peer, &Edge::peer);
    if (reverse != unmatched_.end()) std::rotate(unmatched_.begin(), reverse, reverse + 1);
    std::vector<Edge> counterparts;
    for (Edge& out : unmatched_) {
      if (mixes_only_pairs_ && out.peer != in.peer) continue;
      // Negative weights occur only in symmetric matrices, where the reverse edge matches them.
      const double weight =
          in.weight < 0 ? std::clamp(out.weight, in.weight, 0.0) : std::clamp(out.weight, 0.0, in.weight);
      if (std::abs(weight) <= kWeightTolerance) continue;
      counterparts.push_back({out.peer, weight});
      in.weight -= weight;
      out.weight -= weight;
    }
    return counterparts;
  }

  Result<> add_differences(Stream& stream, std::span<const float> theirs,
                           std::span<const Edge> counterparts) {
    Scratch scratch = setup_.scratch();
    for (const Edge& out : counterparts) {
      GOSSAMER_TRY_ASSIGN(const auto own, replicas_.checkout({out.peer, Replica::own}, scratch));
      add_difference(stream, coefficient(out), theirs, own, sum(stream));
    }
    return {};
  }

  float coefficient(const Edge& edge) const { return gamma() * static_cast<float>(edge.weight); }

  std::span<float> sum(Stream& stream) {
    if (!sum_.acquired()) clear(stream, sum_.span());
    return sum_.span();
  }

  ReplicaStore replicas_;
  const std::size_t slice_size_ = payload_capacity() / sizeof(float);
  const std::size_t slice_count_ = (replicas_.storage_size() + slice_size_ - 1) / slice_size_;
  const bool copies_at_once_ = slice_count_ == 1;
  std::map<ReplicaStore::Key, std::size_t> slices_done_;  // of the replicas that are being copied
  Round rounds_of_copying_ = 0;  // from a change of view until its first round begins
  Round copying_until_ = 0;      // the first round in which all edges of all members are complete
  Scratch sum_;
  // The state of the current round.
  bool mixes_only_pairs_ = false;
  std::set<PeerId> new_receivers_;  // those that get a slice
  std::vector<Edge> unmatched_;     // the outgoing edges, with the weights that have not been subtracted yet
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

  void save(const StateWriter& writer) const override { models_.save(writer.scope("models")); }
  Result<> load(const StateReader& reader) override { return models_.load(reader.scope("models")); }

 private:
  Aggregate models_;
};

bool uses_edge_replicas(const MixerSetup& setup) {
  return setup.topology->period() != 1 || setup.elastic || has_bf16_replicas(setup) || setup.edge_replicas;
}

double choco_state_vectors(const MixerSetup& setup) {
  if (uses_edge_replicas(setup)) return ReplicaStore::max_vectors(setup, has_bf16_replicas(setup));
  return 3;  // an Aggregate has one fp32 and one fp64 vector
}

std::optional<Conflict> choco_conflict(const MixerSetup& setup) {
  if (!setup.elastic || setup.topology->period() > 0) return std::nullopt;
  return Conflict{
      fmt::format(
          "CHOCO-SGD's replicas need a graph that repeats in an elastic run, but {} does not, so each "
          "change of the members would make steps wait for whole models",
          setup.topology->name()),
      {set_key("topology.family", "matchings"), set_key("membership.mode", "fixed")}};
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
          .needs_common_start = true,
          .options = kChocoOptions,
          .preset = {.compression = kChocoCodec},
          .tuned = Preset{.family = "one-peer-exponential",
                          .compression = kChocoCodec,
                          .exact_steps = kTunedExactSteps,
                          .max_planned_fragments = 8},
          .traffic =
              [](const MixerSetup& setup) {
                return TrafficPlan{.converts_state = has_bf16_replicas(setup), .holds_only_payloads = true};
              },
          .graph_state_vectors = choco_state_vectors,
          .find_conflict = choco_conflict,
          .make = make_choco};
}

}  // namespace gossamer
