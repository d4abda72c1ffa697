#include "gossip/outer_optimizer.h"

#include <utility>

#include "gossip/mixers/mixers.h"
#include "gossip/outer_momentum.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class OuterOptimizer final : public Mixer, public OuterMomentum {
 public:
  OuterOptimizer(std::unique_ptr<Mixer> inner, const OuterOptions& options, const MixerSetup& setup,
                 bool trainer_waits)
      : inner_(std::move(inner)),
        options_(options),
        setup_(setup),
        trainer_waits_(trainer_waits),
        slow_(outer_state(setup, options, true)),
        momentum_(outer_state(setup, options, options.momentum != 0)) {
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
    copy(setup_, common, slow_.span());
    started_ = true;
    inner_->start(common);
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    inner_->gradient(stream, info, gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    trained_ = snapshot;
    if (!started_) copy(stream, snapshot, slow_.span());  // a joining peer's first displacement is unknown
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
    const std::span<float> slow = slow_.span(), momentum = momentum_.span();
    const float beta = static_cast<float>(options_.momentum_in(earlier_rounds_ + info.round)),
                pull = static_cast<float>(options_.pull);
    const bool initialized = std::exchange(started_, true);
    const bool use_momentum = initialized && !momentum.empty();
    if (use_momentum) add_difference(stream, beta, pull, slow, add, momentum);
    if (use_momentum && !options_.nesterov) {
      axpy(stream, -1, momentum, slow);
    } else {
      blend(stream, 1 - options_.pull, slow, options_.pull, add, 1, slow);
      if (use_momentum) axpy(stream, -beta, momentum, slow);
    }
    return move_to(stream, slow, trained_, trainer_waits_, add);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    inner_->view(view, graph, changed);
  }
  std::span<const float> replica(PeerId peer, Replica which) const override {
    return inner_->replica(peer, which);
  }

  std::span<float> momentum() override { return started_ ? momentum_.span() : std::span<float>(); }
  void save(Writer& writer) const override {
    writer.put<std::uint8_t>(started_);
    save_vector(setup_, writer, slow_);
    save_vector(setup_, writer, momentum_);
    inner_->save(writer);
  }
  Result<> load(Reader& reader) override {
    started_ = reader.get<std::uint8_t>() != 0;
    load_vector(setup_, reader, slow_);
    load_vector(setup_, reader, momentum_);
    if (!reader.ok()) return fail(Errc::corrupt, "the checkpoint has invalid state for the outer optimizer");
    return inner_->load(reader);
  }

 private:
  // Returns the weight of the displacement in the sent vector.
  double share() const { return options_.lr / options_.pull; }

  // Returns `sent`, the inner mixer's snapshot. It is recomputed from phi and theta instead of being stored.
  std::span<const float> stage(Stream& stream) {
    if (share() == 1) return trained_;
    ScratchPool::Staging& staging = setup_.pool->staging();
    if (staging.buffer.size() < staging.size) staging.buffer = Buffer<float>(setup_.stream, staging.size);
    const std::span<float> sent = staging.buffer.span().first(trained_.size());
    if (std::exchange(staging.owner, this) != this)
      blend(stream, 1 - share(), slow_.span(), share(), trained_, 1, sent);
    return sent;
  }

  std::unique_ptr<Mixer> inner_;
  const OuterOptions options_;
  const MixerSetup setup_;
  const bool trainer_waits_;
  Buffer<float> slow_;              // phi
  Buffer<float> momentum_;          // m
  std::span<const float> trained_;  // theta in the current round
  bool started_ = false;            // phi is initialized
};

}  // namespace

std::unique_ptr<Mixer> with_outer_optimizer(std::unique_ptr<Mixer> mixer, const OuterOptions& options,
                                            const MixerSetup& setup, bool trainer_waits) {
  return std::make_unique<OuterOptimizer>(std::move(mixer), options, setup, trainer_waits);
}

}  // namespace gossamer
