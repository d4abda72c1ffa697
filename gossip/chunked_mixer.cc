#include "gossip/chunked_mixer.h"

#include <algorithm>
#include <utility>

namespace gossamer {
namespace {

class ChunkedMixer final : public Mixer {
 public:
  ChunkedMixer(std::vector<Bucket> chunks, FragmentSchedule fragments)
      : chunks_(std::move(chunks)), fragments_(fragments) {}

  Result<> make_mixers(const MakeChunkMixer& make) {
    for (const Bucket& chunk : chunks_) {
      GOSSAMER_TRY_ASSIGN(auto mixer, make(chunk));
      capacity_ = std::max(capacity_, mixer->payload_capacity());
      mixers_.push_back(std::move(mixer));
    }
    return {};
  }

  std::string_view name() const override { return mixers_.front()->name(); }
  MixerTraits traits() const override { return mixers_.front()->traits(); }
  std::size_t payload_capacity() const override { return capacity_; }
  std::span<const Bucket> chunks() const override { return chunks_; }

  void start(std::span<const float> common) override {
    for (std::size_t i = 0; i < mixers_.size(); ++i) mixers_[i]->start(range(i, common));
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    for (std::size_t i = 0; i < mixers_.size(); ++i) mixers_[i]->gradient(stream, info, range(i, gradient));
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    return mixers_[info.chunk]->begin(stream, renumbered(info), snapshot);
  }
  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    return mixers_[info.chunk]->encode(stream, renumbered(info), what, out);
  }
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    return mixers_[info.chunk]->arrived(stream, renumbered(info), arrivals);
  }
  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    return mixers_[info.chunk]->result(stream, renumbered(info), add);
  }
  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    return mixers_[info.chunk]->mix(stream, renumbered(info), arrivals, vector);
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    for (const auto& mixer : mixers_) mixer->view(view, graph, changed);
  }
  void save(const StateWriter& writer) const override {
    for (std::size_t i = 0; i < mixers_.size(); ++i) mixers_[i]->save(writer.scope("chunk", i));
  }
  Result<> load(const StateReader& reader) override {
    for (std::size_t i = 0; i < mixers_.size(); ++i) GOSSAMER_TRY(mixers_[i]->load(reader.scope("chunk", i)));
    return {};
  }

 private:
  // Each chunk counts its own turns. Asynchronous peers may have different numbers of fragments, and a reply
  // must get the number of its request, so their rounds stay as they are.
  RoundInfo renumbered(RoundInfo info) const {
    if (traits().asynchronous) return info;
    info.round = fragments_.sweep_of(info.round);
    return info;
  }

  template <class Float>
  std::span<Float> range(std::size_t chunk, std::span<Float> vector) const {
    return vector.subspan(chunks_[chunk].offset, chunks_[chunk].layout.size());
  }

  const std::vector<Bucket> chunks_;
  const FragmentSchedule fragments_;
  std::vector<std::unique_ptr<Mixer>> mixers_;
  std::size_t capacity_ = 0;
};

}  // namespace

Result<std::unique_ptr<Mixer>> make_chunked_mixer(std::vector<Bucket> chunks, const MakeChunkMixer& make,
                                                  FragmentSchedule fragments) {
  auto mixer = std::make_unique<ChunkedMixer>(std::move(chunks), fragments);
  GOSSAMER_TRY(mixer->make_mixers(make));
  return mixer;
}

}  // namespace gossamer
