// Device kernels of kernels/clipping.h, and the arithmetic that they share with the host.
#pragma once

#include <cmath>
#include <cstdint>

#include "kernels/device/gradient_sketch_kernel.h"

namespace gossamer::device {

// Returns the factor that limits `norm` to `max_norm`, as torch.nn.utils.clip_grad_norm_() computes it.
GOSSAMER_HD inline double clipping_factor(double norm, double max_norm) {
  constexpr double kEpsilon = 1e-6;
  const double factor = max_norm / (norm + kEpsilon);
  return factor > 1 ? 1 : factor;
}

// How one gradient is clipped, as far as that is known without the other peers' gradients of the same step.
struct ClippingDecision {
  float norm = 0;      // of the peers' mean gradient, as estimated
  float factor = 1;    // for this peer's gradient
  float is_spike = 0;  // 1 or 0
};

// Turns the squared norm of this peer's gradient into a decision. It consists of doubles only, so that the
// processes of a node can obtain one of their plans by a sum.
struct ClippingPlan {
  static constexpr unsigned kPieces = 64;

  // From `start` to the next piece, the squared norm of the mean gradient is weight * own + offset.
  struct Piece {
    double start = 0;
    double weight = 0;
    double offset = 0;
  };

  double max_norm = 0;
  double spike_limit = 0;      // a larger squared norm is a spike, unless it is infinite
  double spike_norm = 0;       // a spike is clipped to this norm
  Piece pieces[kPieces] = {};  // in ascending order; the last one is repeated to fill the array

  GOSSAMER_HD ClippingDecision decide(float own) const {
    const Piece* piece = pieces;
    while (piece + 1 < pieces + kPieces && piece[1].start <= own) ++piece;
    const double norm = std::sqrt(piece->weight * own + piece->offset);
    const bool is_spike = own > spike_limit && magnitude_bits(own) < kInfinityBits;
    const double factor =
        is_spike ? clipping_factor(std::sqrt(double{own}), spike_norm) : clipping_factor(norm, max_norm);
    return {static_cast<float>(norm), static_cast<float>(factor), is_spike ? 1.0f : 0.0f};
  }
};

struct DecideClipping {
  const ClippingPlan* plan = nullptr;
  const float* squared_norm = nullptr;
  ClippingDecision* decision = nullptr;

  GOSSAMER_HD static std::uint64_t warps() { return 1; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t /*index*/) const {
    warp.once([&] { *decision = plan->decide(*squared_norm); });
  }
};

// The parts of a gradient, for kernels that often return at once. They therefore have few warps, each of
// which takes many blocks of the vector in turn.
struct GradientBlocks {
  static constexpr std::uint64_t kMaxWarps = 16384;

  const GradientPart* parts = nullptr;
  std::uint64_t count = 0;  // of the parts
  std::uint64_t size = 0;   // of the vector

  GOSSAMER_HD std::uint64_t warps() const { return smaller(size / kSumChunk + 1, kMaxWarps); }

  // Calls use(part, index in it, value, its type) for the elements of one lane of warp `index`.
  template <class Use>
  GOSSAMER_HD void for_each(std::uint64_t index, unsigned lane, const Use& use) const {
    for (std::uint64_t begin = index * kSumChunk; begin < size; begin += warps() * kSumChunk) {
      const std::uint64_t end = begin + kSumChunk;
      for (std::uint64_t p = first_part_after(parts, count, begin); p < count && parts[p].offset < end; ++p) {
        const GradientPart part = parts[p];
        for_lane_elements(lane, begin < part.offset ? 0 : begin - part.offset,
                          smaller(end - part.offset, part.count),
                          {part.data, static_cast<FloatType>(part.type)},
                          [&](std::uint64_t i, float value, FloatType type) { use(part, i, value, type); });
      }
    }
  }
};

struct SaveSpike {
  const ClippingDecision* decision = nullptr;
  GradientBlocks gradient;
  std::uint16_t* saved = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return gradient.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (decision->is_spike == 0) return;
    gradient.for_each(index, warp.lane(),
                      [&](const GradientPart& part, std::uint64_t i, float value, FloatType) {
                        store_as(saved, FloatType::bf16, part.offset + i, value);
                      });
  }
};

struct ScaleGradient {
  const float* factor = nullptr;
  GradientBlocks gradient;

  GOSSAMER_HD std::uint64_t warps() const { return gradient.warps(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const float by = *factor;
    if (by == 1) return;
    gradient.for_each(index, warp.lane(),
                      [&](const GradientPart& part, std::uint64_t i, float value, FloatType type) {
                        store_as(const_cast<void*>(part.data), type, i, by * value);
                      });
  }
};

}  // namespace gossamer::device
