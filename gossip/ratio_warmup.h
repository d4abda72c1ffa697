// Sparsity warm-up for top-k and random-k, from Deep Gradient Compression (Lin et al., ICLR 2018). Early
// rounds send more elements, because early updates are large and change quickly.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <memory>

#include "gossip/mixer.h"
#include "kernels/compressor.h"

namespace gossamer {

class RatioWarmup final : public Compressor {
 public:
  using Make = std::function<Result<std::unique_ptr<Compressor>>(const CompressionOptions&)>;

  // The first `rounds` rounds have four equal stages with ratios 1/4, 1/16, 1/64 and 1/256, clamped below by
  // options.ratio, which applies afterwards. `make` creates codecs for vectors in `memory`.
  static Result<std::unique_ptr<Compressor>> make(CompressionOptions options, std::uint32_t rounds,
                                                  const Make& make, MemoryKind memory);

  // Selects the stage for `round`. Call on the thread that encodes and decodes.
  void enter(Round round) const;

  std::string_view name() const override { return last().name(); }
  CodecId codec() const override { return last().codec(); }
  CodecTraits traits() const override { return last().traits(); }
  std::size_t capacity(const Layout& layout) const override { return stages_.front()->capacity(layout); }
  double contraction(const Layout& layout) const override { return last().contraction(layout); }

 private:
  static constexpr std::size_t kStages = 4;  // excluding the final ratio

  RatioWarmup(std::uint32_t rounds, MemoryKind memory) : rounds_(rounds), memory_(memory) {}
  const Compressor& last() const { return *stages_.back(); }
  MemoryKind memory() const override { return memory_; }
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override {
    return stages_[stage_]->encode_from(stream, input, layout, seed, encoded);
  }
  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override {
    return stages_[stage_]->decode(stream, payloads, layout, into);
  }

  const std::uint32_t rounds_;
  const MemoryKind memory_;
  std::array<std::unique_ptr<Compressor>, kStages + 1> stages_;
  mutable std::size_t stage_ = 0;
};

// Wraps `mixer` so that `codec` follows the current round. Rounds must not overlap.
std::unique_ptr<Mixer> with_ratio_warmup(std::unique_ptr<Mixer> mixer, const RatioWarmup& codec);

}  // namespace gossamer
