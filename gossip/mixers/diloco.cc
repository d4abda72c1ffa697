// DiLoCo: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023.
//
// Local steps move the model of peer i from the slow weights phi to theta_i. On a complete graph, the outer
// optimizer (outer_optimizer.h) steps with the displacement
//
//   d = lr Q(mean_i Q(theta_i - phi))
//
// On other graphs, each peer steps with its own displacement, and then gossips phi. The momentum thus
// excludes the gossip correction, which keeps it stable on any graph.
#include <utility>

#include "gossip/algorithms.h"
#include "gossip/collectives/direct_all_reduce.h"
#include "gossip/mixers/choco.h"
#include "gossip/mixers/mixers.h"
#include "gossip/outer_optimizer.h"
#include "kernels/vector.h"

namespace gossamer {

Algorithm dpsgd_algorithm();

namespace {

// Subclasses add the communication.
class Diloco : public Mixer {
 public:
  explicit Diloco(const MixerSetup& setup) : setup_(setup) {}

  std::string_view name() const override { return "diloco"; }

  void start(std::span<const float> common) override { outer_.start(common); }
  OuterOptimizer* outer_optimizer() override { return &outer_; }
  void save(const StateWriter& writer) const override { outer_.save(writer.scope("diloco")); }
  Result<> load(const StateReader& reader) override { return outer_.load(reader.scope("diloco")); }

 protected:
  const MixerSetup setup_;
  OuterOptimizer outer_{setup_};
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
    has_state_ = outer_.begin(stream, snapshot);
    operand_ = kDisplacement;
    return reduce_.begin(info,
                         {.values = snapshot, .reference = outer_.slow_weights(), .contributes = has_state_});
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return reduce_.encode(stream, info, what, out);
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    GOSSAMER_TRY_ASSIGN(Plan plan, reduce_.arrived(stream, info, arrivals));
    if (!plan.await.empty() || operand_ == last_operand()) return plan;
    apply_mean(stream, info);
    ++operand_;
    return reduce_.begin(
        info, {.values = state(), .compress = false, .contributes = has_state_, .operation = operand_});
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    apply_mean(stream, info);
    reduce_.release();
    new_view_ = false;
    return outer_.result(stream, add);
  }

  void view(const View& view, const Topology&, std::span<const PeerId>) override {
    reduce_.set_members(view);
    new_view_ = true;
  }

 private:
  static constexpr std::size_t kDisplacement = 0;
  static constexpr std::size_t kSlowWeights = 1;
  static constexpr std::size_t kMomentum = 2;

  // A round averages the vectors above in order, up to this one.
  std::size_t last_operand() {
    if (!new_view_) return kDisplacement;
    if (outer_.momentum().empty()) return kSlowWeights;
    return kMomentum;
  }

  std::span<float> state() { return operand_ == kSlowWeights ? outer_.slow_weights() : outer_.momentum(); }

  void apply_mean(Stream& stream, const RoundInfo& info) {
    if (operand_ == kDisplacement)
      outer_.step(stream, info.round, setup_.outer.lr, reduce_.mean(stream));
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

  MixerTraits traits() const override { return {}; }
  std::size_t payload_capacity() const override { return gossip_->payload_capacity(); }

  void start(std::span<const float> common) override {
    Diloco::start(common);
    gossip_->start(common);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    outer_.begin(stream, snapshot);
    Scratch displacement = setup_.scratch();
    add_difference(stream, 0, 1, snapshot, outer_.slow_weights(), displacement.span());
    outer_.step(stream, info.round, setup_.outer.lr, displacement.span());
    return gossip_->begin(stream, info, outer_.slow_weights());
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
    axpy(stream, 1, add, outer_.slow_weights());
    return outer_.result(stream, add);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    gossip_->view(view, graph, changed);
  }
  std::span<const float> replica(PeerId peer, Replica which) const override {
    return gossip_->replica(peer, which);
  }
  void save(const StateWriter& writer) const override {
    Diloco::save(writer);
    gossip_->save(writer.scope("gossip"));
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY(Diloco::load(reader));
    return gossip_->load(reader.scope("gossip"));
  }

 private:
  std::unique_ptr<Mixer> gossip_;
};

// Whole models cannot be quantized to a few bits, so most lossy codecs need CHOCO-SGD's replicas.
bool needs_replicas(CodecId codec) { return is_lossy(codec) && std::ranges::count(kModelCodecs, codec) == 0; }

Algorithm diloco_gossip(const MixerSetup& setup) {
  return needs_replicas(setup.compressor->codec()) ? choco_algorithm() : dpsgd_algorithm();
}

bool diloco_uses_choco(const MixerSetup& setup) {
  return needs_replicas(setup.compression.codec) && !is_complete(*setup.topology);
}

constexpr AlgorithmOption for_diloco_gossip(AlgorithmOption option) {
  option.applies = diloco_uses_choco;
  option.applies_to = "fp8, int8 or int4 on a graph that is not complete";
  return option;
}

constexpr AlgorithmOption kDilocoOptions[] = {for_diloco_gossip(kChocoStepSize),
                                              for_diloco_gossip(kReplicaDtype)};

TrafficPlan diloco_traffic(const MixerSetup& setup) {
  if (is_complete(*setup.topology)) return {.pattern = TrafficPlan::Pattern::direct};
  return choco_algorithm().traffic(setup);
}

double diloco_replica_vectors(const MixerSetup& setup) {
  const auto count = diloco_gossip(setup).graph_state_vectors;
  if (!count || is_complete(*setup.topology)) return 0;
  return count(setup);
}

std::optional<Conflict> diloco_conflict(const MixerSetup& setup) {
  if (setup.outer.pull != 1)
    return Conflict{"diloco does not support outer.pull",
                    {remove_key("outer.pull"), set_key("algorithm", "d-psgd")}};
  if (diloco_uses_choco(setup)) return choco_algorithm().find_conflict(setup);
  return std::nullopt;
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
  static constexpr CodecId kCodecs[] = {CodecId::fp8, CodecId::int8, CodecId::int4, CodecId::dither8};
  return {
      .name = "diloco",
      .summary = "Peers take many local steps, and an outer optimizer applies their quantized mean update.",
      .source = "Douillard et al. 2023 and 2025, arXiv 2311.08105 and 2501.18512",
      .weights = Weights::doubly,
      .codecs = kCodecs,
      .elastic = true,
      .own_outer_optimizer = true,
      .needs_common_start = true,
      .options = kDilocoOptions,
      // The recipe for slow links.
      .preset = {.family = "complete",
                 .compression = {.codec = CodecId::int4},
                 .local_steps = 12,
                 .outer = {.momentum = 0.8, .nesterov = true, .warmup = 32}},
      .traffic = diloco_traffic,
      .graph_state_vectors = diloco_replica_vectors,
      .find_conflict = diloco_conflict,
      .make = make_diloco};
}

}  // namespace gossamer
