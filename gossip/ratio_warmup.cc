#include "gossip/ratio_warmup.h"

#include <algorithm>
#include <utility>

namespace gossamer {

Result<std::unique_ptr<Compressor>> RatioWarmup::make(CompressionOptions options, std::uint32_t rounds,
                                                      const Make& make, MemoryKind memory) {
  std::unique_ptr<RatioWarmup> codec(new RatioWarmup(rounds, memory));
  const double smallest = options.ratio;
  double ratio = 1;
  for (std::size_t stage = 0; stage <= kStages; ++stage) {
    ratio /= 4;
    options.ratio = stage == kStages ? smallest : std::max(smallest, ratio);
    GOSSAMER_TRY_ASSIGN(codec->stages_[stage], make(options));
  }
  return codec;
}

void RatioWarmup::enter(Round round) const {
  stage_ = round < rounds_ ? static_cast<std::size_t>(kStages * round / rounds_) : kStages;
}

namespace {

class WarmupMixer final : public Mixer {
 public:
  WarmupMixer(std::unique_ptr<Mixer> inner, const RatioWarmup& codec)
      : inner_(std::move(inner)), codec_(codec) {}

  std::string_view name() const override { return inner_->name(); }
  MixerTraits traits() const override { return inner_->traits(); }
  std::size_t payload_capacity() const override { return inner_->payload_capacity(); }
  void start(std::span<const float> common) override { inner_->start(common); }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    inner_->gradient(stream, info, gradient);
  }

  // All buckets share the codec, so every call selects its round.
  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    codec_.enter(info.round);
    return inner_->begin(stream, info, snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    codec_.enter(info.round);
    return inner_->encode(stream, info, what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    codec_.enter(info.round);
    return inner_->arrived(stream, info, arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    return inner_->result(stream, info, add);
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    codec_.enter(info.round);
    return inner_->mix(stream, info, arrivals, vector);
  }
  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    inner_->view(view, graph, changed);
  }
  std::span<const float> replica(PeerId peer, Replica which) const override {
    return inner_->replica(peer, which);
  }
  void save(const StateWriter& writer) const override { inner_->save(writer); }
  Result<> load(const StateReader& reader) override { return inner_->load(reader); }

 private:
  std::unique_ptr<Mixer> inner_;
  const RatioWarmup& codec_;
};

}  // namespace

std::unique_ptr<Mixer> with_ratio_warmup(std::unique_ptr<Mixer> mixer, const RatioWarmup& codec) {
  return std::make_unique<WarmupMixer>(std::move(mixer), codec);
}

}  // namespace gossamer
