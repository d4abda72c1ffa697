// Work, a std::variant of all launchable work items, and the mapping from work items to kernels.
#pragma once

#include <cstdint>
#include <variant>

#include "kernels/device/clipping_kernels.h"
#include "kernels/device/convert_kernels.h"
#include "kernels/device/damping_kernels.h"
#include "kernels/device/decode_kernels.h"
#include "kernels/device/gradient_sketch_kernel.h"
#include "kernels/device/low_rank_kernels.h"
#include "kernels/device/mix_kernel.h"
#include "kernels/device/moment_kernels.h"
#include "kernels/device/positions_kernels.h"
#include "kernels/device/reference_kernels.h"
#include "kernels/device/samples_kernel.h"
#include "kernels/device/select_kernels.h"
#include "kernels/device/sketch_kernels.h"
#include "kernels/device/sparse_kernels.h"
#include "kernels/device/tile_kernels.h"
#include "kernels/device/training_kernels.h"
#include "kernels/device/vector_kernels.h"

namespace gossamer::device {

using Work = std::variant<
    // Tiles and vectors.
    EncodeWork, DecodeWork, Check, WeightedSum, Mix, CopyAndSquare<float>, CopyAndSquare<double>, Sum, Fold,
    ChunkScale, AddDifference, Blend, Widen, Each<WrapModulo>, Each<ClipByRms>,
    // References of edges.
    PackReference, UnpackReference, EncodeSigns, MixSigns, HoldSigns, FinishRound,
    // Metrics.
    SketchRows, FoldSketch,
    // Top-k and threshold selection.
    Sample, SetThreshold, MakeBitmap, PrepareDigits, CountDigits, PickDigit, CountRows, WriteKept,
    // Writing sparse payloads.
    SumGroups, CountExtraZeros, SumRows, WriteBlockHeaders, WritePositions, Draw, Scatter, AddDistance,
    // Reading sparse payloads.
    ReadBlockHeaders, CountPositions, CheckPositions, ReadPositions, CheckValues,
    // Low rank.
    InitFactors, MatMul, TransposedMatMul, FoldBlocks, Gram, Whiten, Rotate, CopyBody, Expand,
    // Models that consist of segments.
    UpdateSegments, MaxMagnitudes, AddAndCopy, Extrapolate,
    // Damping.
    ProjectUpdates, AdjustUpdates, LearnDamping,
    // Second moments.
    AddMomentFactors, ExpandMomentFactors,
    // Training.
    Each<SgdStep>, Each<AdamwStep>, Each<AddBias>, Each<ReluBackward>, GatherRows, ComputeLoss,
    // The update rule.
    SketchGradient, DecideClipping, SaveSpike, ScaleGradient, ReadSamples>;

// Calls run(kernel). Encode and decode work is dispatched to the kernel for its element format (Code). Every
// other work item is its own kernel.
template <class Run>
void with_kernel(const EncodeWork& work, Run run) {
  with_code(work.quantizer.code, [&](auto code) { run(Encode<decltype(code)::value>{work}); });
}
template <class Run>
void with_kernel(const DecodeWork& work, Run run) {
  with_code(work.quantizer.code, [&](auto code) { run(Decode<decltype(code)::value>{work}); });
}
template <class Kernel, class Run>
void with_kernel(const Kernel& kernel, Run run) {
  run(kernel);
}

}  // namespace gossamer::device
