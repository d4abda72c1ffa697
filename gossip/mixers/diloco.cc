// DiLoCo: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023.
//
// Local steps move the model of peer i from the slow weights phi to theta_i. On a complete graph, a round is
//
//   d   = lr Q(mean_i Q(theta_i - phi))
//   m   = momentum m + d
//   phi = phi + m,  or phi + d + momentum m with Nesterov momentum
//
// On other graphs, each peer takes this step with its own displacement, and then gossips phi. Unlike in
// outer_optimizer.h, the momentum excludes the gossip correction, which keeps it stable on any graph.
#include <utility>

#include "gossip/algorithms.h"
#include "gossip/direct_all_reduce.h"
#include "gossip/mixers/mixers.h"
#include "gossip/outer_momentum.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// The outer optimizer. Subclasses add the communication.
class Diloco : public Mixer, public OuterMomentum {
 public:
  explicit Diloco(const MixerSetup& setup)
      : setup_(setup),
        slow_(outer_state(setup, setup.outer, true)),
        momentum_(outer_state(setup, setup.outer, setup.outer.momentum != 0)) {}

  std::string_view name() const override { return "diloco"; }

  void start(std::span<const float> common) override {
    copy(setup_, common, slow_.span());
    started_ = true;
  }
  std::span<float> momentum() override { return started_ ? momentum_.span() : std::span<float>(); }
  void save(Writer& writer) const override {
    writer.put<std::uint8_t>(started_);
    save_vector(setup_, writer, slow_);
    save_vector(setup_, writer, momentum_);
  }
  Result<> load(Reader& reader) override {
    started_ = reader.get<std::uint8_t>() != 0;
    load_vector(setup_, reader, slow_);
    load_vector(setup_, reader, momentum_);
    return reader.ok() ? Result<>() : fail(Errc::corrupt, "the checkpoint has invalid state for diloco");
  }

 protected:
  // Records theta. Returns false for a joining peer, whose first displacement is unknown and taken as 0.
  bool begin_round(Stream& stream, std::span<const float> snapshot) {
    trained_ = snapshot;
    if (!started_) copy(stream, snapshot, slow_.span());
    return std::exchange(started_, true);
  }

  void outer_step(Stream& stream, Round round, std::span<const float> displacement) {
    const OuterOptions& outer = setup_.outer;
    const auto lr = static_cast<float>(outer.lr),
               beta = static_cast<float>(outer.momentum_in(earlier_rounds_ + round));
    const std::span<float> slow = slow_.span(), momentum = momentum_.span();
    if (momentum.empty()) return axpy(stream, lr, displacement, slow);
    const WeightedVector velocity[] = {{beta, momentum}, {lr, displacement}};
    weighted_sum(stream, velocity, momentum);
    if (!outer.nesterov) return axpy(stream, 1, momentum, slow);
    const WeightedVector nesterov[] = {{beta, momentum}, {lr, displacement}, {1, slow}};
    weighted_sum(stream, nesterov, slow);
  }

  Affine correction(Stream& stream, std::span<float> add) const {
    return move_to(stream, slow_.span(), trained_, setup_.trainer_waits, add);
  }

  const MixerSetup setup_;
  Buffer<float> slow_;              // phi
  Buffer<float> momentum_;          // m
  std::span<const float> trained_;  // theta in the current round

 private:
  bool started_ = false;  // phi is initialized
};

// Only displacements are sent, so phi and m must be identical on all peers. They are not after a peer has
// joined or has failed during a round, so the first round of each view also averages them, in fp32.
class AllReduceDiloco final : public Diloco {
 public:
  using Diloco::Diloco;

  MixerTraits traits() const override { return {.uses_graph = false}; }
  std::size_t payload_capacity() const override {
    return std::max(reduce_.payload_capacity(true), reduce_.payload_capacity(!setup_.elastic));
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    has_state_ = begin_round(stream, snapshot);
    operand_ = kDisplacement;
    return reduce_.begin(info, {.values = snapshot, .reference = slow_.span(), .contributes = has_state_});
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return reduce_.encode(stream, info, what, out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    GOSSAMER_TRY_ASSIGN(Plan plan, reduce_.arrived(stream, info, arrivals));
    const std::size_t last = !new_view_ ? kDisplacement : momentum_.size() > 0 ? kMomentum : kSlowWeights;
    if (!plan.await.empty() || operand_ == last) return plan;
    apply_mean(stream, info);
    ++operand_;
    return reduce_.begin(
        info, {.values = state(), .compress = false, .contributes = has_state_, .operation = operand_});
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    apply_mean(stream, info);
    reduce_.release();
    new_view_ = false;
    return correction(stream, add);
  }

  void view(const View& view, const Topology&, std::span<const PeerId>) override {
    reduce_.set_members(view);
    new_view_ = true;
  }

 private:
  static constexpr std::size_t kDisplacement = 0, kSlowWeights = 1, kMomentum = 2;

  std::span<float> state() { return (operand_ == kSlowWeights ? slow_ : momentum_).span(); }

  void apply_mean(Stream& stream, const RoundInfo& info) {
    if (operand_ == kDisplacement)
      outer_step(stream, info.round, reduce_.mean(stream));
    else
      copy(stream, reduce_.mean(stream), state());
  }

  DirectAllReduce reduce_{setup_};
  std::size_t operand_ = kDisplacement;  // the vector being averaged
  bool has_state_ = false;               // false during the first round of a joining peer
  bool new_view_ = false;
};

class GossipDiloco final : public Diloco {
 public:
  // `gossip` must return additive corrections.
  GossipDiloco(const MixerSetup& setup, std::unique_ptr<Mixer> gossip)
      : Diloco(setup), gossip_(std::move(gossip)) {}

  MixerTraits traits() const override { return {.exactly_once = gossip_->traits().exactly_once}; }
  std::size_t payload_capacity() const override { return gossip_->payload_capacity(); }

  void start(std::span<const float> common) override {
    Diloco::start(common);
    gossip_->start(common);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    begin_round(stream, snapshot);
    Scratch displacement = setup_.scratch();
    add_difference(stream, 0, 1, snapshot, slow_.span(), displacement.span());
    outer_step(stream, info.round, displacement.span());
    return gossip_->begin(stream, info, slow_.span());
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return gossip_->encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return gossip_->arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    gossip_->result(stream, info, add);
    axpy(stream, 1, add, slow_.span());
    return correction(stream, add);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    gossip_->view(view, graph, changed);
  }
  std::span<const float> replica(PeerId peer, Replica which) const override {
    return gossip_->replica(peer, which);
  }
  void save(Writer& writer) const override {
    Diloco::save(writer);
    gossip_->save(writer);
  }
  Result<> load(Reader& reader) override {
    GOSSAMER_TRY(Diloco::load(reader));
    return gossip_->load(reader);
  }

 private:
  std::unique_ptr<Mixer> gossip_;
};

// Whole models cannot be quantized to a few bits, so lossy codecs need CHOCO-SGD's replicas.
const Algorithm& diloco_gossip(const MixerSetup& setup) {
  return *find_algorithm(is_lossy(setup.compressor->codec()) ? "choco-sgd" : "d-psgd");
}

double diloco_replica_vectors(const MixerSetup& setup) {
  const auto count = diloco_gossip(setup).graph_state_vectors;
  return count && !is_complete(*setup.topology) ? count(setup) : 0;
}

Result<std::unique_ptr<Mixer>> make_diloco(const MixerSetup& setup) {
  if (is_complete(*setup.topology)) {
    GOSSAMER_TRY(DirectAllReduce::check(setup));
    return std::make_unique<AllReduceDiloco>(setup);
  }
  GOSSAMER_TRY_ASSIGN(auto gossip, diloco_gossip(setup).make(setup));
  return std::make_unique<GossipDiloco>(setup, std::move(gossip));
}

}  // namespace

Algorithm diloco_algorithm() {
  static constexpr CodecId kCodecs[] = {CodecId::fp8, CodecId::int8, CodecId::int4};
  return {
      .name = "diloco",
      .summary = "Peers take many local steps, and an outer optimizer applies their quantized mean update.",
      .source = "Douillard et al. 2023 and 2025, arXiv 2311.08105 and 2501.18512",
      .weights = Weights::doubly,
      .codecs = kCodecs,
      .elastic = true,
      .graph_state_vectors = diloco_replica_vectors,
      .make = make_diloco};
}

}  // namespace gossamer
