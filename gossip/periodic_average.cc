#include "gossip/periodic_average.h"

#include <algorithm>
#include <utility>

#include "gossip/mixer.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

class PeriodicAverage final : public Mixer {
 public:
  PeriodicAverage(std::unique_ptr<Mixer> mixer, std::unique_ptr<Mixer> average, std::uint32_t every)
      : mixer_(std::move(mixer)), average_(std::move(average)), every_(every) {}

  std::string_view name() const override { return mixer_->name(); }
  MixerTraits traits() const override {
    MixerTraits traits = mixer_->traits();
    traits.mixes_in_one_pass = false;
    traits.uses_graph = false;  // any peer may be a neighbour
    return traits;
  }
  std::size_t payload_capacity() const override {
    if (every_ == 1) return average_->payload_capacity();
    return std::max(mixer_->payload_capacity(), average_->payload_capacity());
  }

  void start(std::span<const float> common) override {
    mixer_->start(common);
    average_->start(common);
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    mixer_->gradient(stream, info, gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    snapshot_ = snapshot;
    return of(info).begin(stream, info, snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return of(info).encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return of(info).arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    auto affine = of(info).result(stream, info, add);
    // Report the norm of the change rather than that of the new model.
    if (affine && affine->a == 0 && !affine->squared_norm)
      affine->squared_norm = squared_distance(stream, add, snapshot_);
    return affine;
  }

  std::span<const float> replica(PeerId peer, Replica which) const override {
    return mixer_->replica(peer, which);
  }

  void save(const StateWriter& writer) const override {
    mixer_->save(writer);
    average_->save(writer.scope("average"));
  }
  Result<> load(const StateReader& reader) override {
    GOSSAMER_TRY(mixer_->load(reader));
    return average_->load(reader.scope("average"));
  }

 private:
  Mixer& of(const RoundInfo& info) const { return (info.round + 1) % every_ == 0 ? *average_ : *mixer_; }

  std::unique_ptr<Mixer> mixer_;
  std::unique_ptr<Mixer> average_;
  const std::uint32_t every_;
  std::span<const float> snapshot_;
};

}  // namespace

std::unique_ptr<Mixer> with_periodic_average(std::unique_ptr<Mixer> mixer, std::unique_ptr<Mixer> average,
                                             std::uint32_t every) {
  return std::make_unique<PeriodicAverage>(std::move(mixer), std::move(average), every);
}

}  // namespace gossamer
