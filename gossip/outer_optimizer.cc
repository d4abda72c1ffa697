#include "gossip/outer_optimizer.h"

#include <utility>

#include "gossip/engine_state.pb.h"
#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

Buffer<float> outer_state(const MixerSetup& setup, bool needed) {
  const std::size_t size = needed ? setup.layout->size() : 0;
  const Placement placement = setup.outer.offload ? Placement::pinned_host : Placement::device;
  return Buffer<float>(setup.stream, size, placement);
}

class OuterMixer final : public Mixer {
 public:
  OuterMixer(std::unique_ptr<Mixer> inner, const MixerSetup& setup)
      : inner_(std::move(inner)), setup_(setup) {
    std::size_t& staged = setup.pool->staging().size;
    if (share() != 1) staged = std::max(staged, setup.layout->size());
  }

  std::string_view name() const override { return inner_->name(); }
  MixerTraits traits() const override {
    MixerTraits traits = inner_->traits();
    traits.mixes_in_one_pass = false;
    return traits;
  }
  std::size_t payload_capacity() const override { return inner_->payload_capacity(); }

  void start(std::span<const float> common) override {
    outer_.start(common);
    inner_->start(common);
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    inner_->gradient(stream, info, gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    outer_.begin(stream, snapshot);
    setup_.pool->staging().owner = nullptr;
    return inner_->begin(stream, info, stage(stream));
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    stage(stream);
    return inner_->encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    stage(stream);
    return inner_->arrived(stream, info, arrivals);
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    const std::span<const float> sent = stage(stream);
    const auto mixed = inner_->result(stream, info, add);
    if (!mixed) return mixed;
    if (mixed->a != 0) blend(stream, mixed->a, sent, 1, add, 1, add);
    const std::span<float> slow = outer_.slow_weights();
    const double pull = setup_.outer.pull;
    if (!outer_.momentum().empty()) {
      // This includes the first round of a joining peer. Its stale model enters the momentum of its
      // neighbours, where it would be amplified unless the opposite correction entered its own.
      add_difference(stream, 0, 1, add, slow, add);
      outer_.step(stream, info.round, pull, add);
    } else {
      // phi + d, in a form that gives exactly the mixed model if pull is 1.
      blend(stream, 1 - pull, slow, pull, add, 1, slow);
    }
    return outer_.result(stream, add);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    inner_->view(view, graph, changed);
  }
  std::span<const float> replica(PeerId peer, Replica which) const override {
    return inner_->replica(peer, which);
  }

  OuterOptimizer* outer_optimizer() override { return &outer_; }
  void save(const StateWriter& writer) const override {
    outer_.save(writer.scope("outer"));
    inner_->save(writer);
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY(outer_.load(reader.scope("outer")));
    return inner_->load(reader);
  }

 private:
  // Returns the weight of the displacement in the sent vector.
  double share() const { return setup_.outer.lr / setup_.outer.pull; }

  // Returns `sent`, the inner mixer's snapshot. It is recomputed from phi and theta instead of being stored.
  std::span<const float> stage(Stream& stream) {
    if (share() == 1) return outer_.trained();
    ScratchPool::Staging& staging = setup_.pool->staging();
    if (staging.buffer.size() < staging.size) staging.buffer = Buffer<float>(setup_.stream, staging.size);
    const std::span<float> sent = staging.buffer.span().first(outer_.trained().size());
    if (std::exchange(staging.owner, this) != this)
      blend(stream, 1 - share(), outer_.slow_weights(), share(), outer_.trained(), 1, sent);
    return sent;
  }

  std::unique_ptr<Mixer> inner_;
  const MixerSetup setup_;
  OuterOptimizer outer_{setup_};
};

}  // namespace

OuterOptimizer::OuterOptimizer(const MixerSetup& setup)
    : setup_(setup),
      slow_(outer_state(setup, true)),
      momentum_(outer_state(setup, setup.outer.momentum != 0)) {}

void OuterOptimizer::start(std::span<const float> common) {
  copy(setup_, common, slow_.span());
  started_ = true;
}

bool OuterOptimizer::begin(Stream& stream, std::span<const float> trained) {
  trained_ = trained;
  if (!started_) copy(stream, trained, slow_.span());
  return std::exchange(started_, true);
}

void OuterOptimizer::step(Stream& stream, Round round, double scale, std::span<const float> displacement) {
  const auto weight = static_cast<float>(scale);
  const auto beta = static_cast<float>(setup_.outer.momentum_in(earlier_rounds_ + round));
  const std::span<float> slow = slow_.span();
  const std::span<float> momentum = momentum_.span();
  if (momentum.empty()) return axpy(stream, weight, displacement, slow);
  const WeightedVector velocity[] = {{beta, momentum}, {weight, displacement}};
  weighted_sum(stream, velocity, momentum);
  if (!setup_.outer.nesterov) return axpy(stream, 1, momentum, slow);
  const WeightedVector nesterov[] = {{beta, momentum}, {weight, displacement}, {1, slow}};
  weighted_sum(stream, nesterov, slow);
}

Affine OuterOptimizer::result(Stream& stream, std::span<float> add) const {
  return move_to(stream, slow_.span(), trained_, setup_.trainer_waits, add);
}

void OuterOptimizer::save(const StateWriter& writer) const {
  stored::OuterOptimizerState state;
  state.set_started(started_);
  writer.message("optimizer", state);
  save_vector(setup_, writer, "slow_weights", slow_);
  save_vector(setup_, writer, "momentum", momentum_);
}

Result<> OuterOptimizer::load(const StateReader& reader) {
  GOSSAMER_TRY_ASSIGN(const auto state, reader.message<stored::OuterOptimizerState>("optimizer"));
  started_ = state.started();
  GOSSAMER_TRY(load_vector(setup_, reader, "slow_weights", slow_));
  return load_vector(setup_, reader, "momentum", momentum_);
}

std::unique_ptr<Mixer> with_outer_optimizer(std::unique_ptr<Mixer> mixer, const MixerSetup& setup) {
  return std::make_unique<OuterMixer>(std::move(mixer), setup);
}

}  // namespace gossamer
