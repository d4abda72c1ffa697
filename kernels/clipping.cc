#include "kernels/clipping.h"

#include "kernels/convert.h"
#include "kernels/device/stream.h"

namespace gossamer {

void decide_clipping(Stream& stream, const device::ClippingPlan* plan, const float* squared_norm,
                     device::ClippingDecision* decision) {
  if (stream.kind() == MemoryKind::host)
    *decision = plan->decide(*squared_norm);
  else
    static_cast<DeviceStream&>(stream).launch(device::DecideClipping{plan, squared_norm, decision});
}

void save_spike(Stream& stream, const device::ClippingDecision* decision,
                std::span<const device::GradientPart> parts, std::span<std::uint16_t> saved) {
  if (stream.kind() != MemoryKind::host)
    return static_cast<DeviceStream&>(stream).launch(
        device::SaveSpike{decision, {parts.data(), parts.size(), saved.size()}, saved.data()});
  if (decision->is_spike == 0) return;
  for (const device::GradientPart& part : parts) {
    const VectorSegment from[] = {
        {const_cast<void*>(part.data), 0, part.count, static_cast<FloatType>(part.type)}};
    const VectorSegment to[] = {{saved.data() + part.offset, 0, part.count, FloatType::bf16}};
    copy_view(stream, VectorView(from), VectorView(to));
  }
}

void scale_gradient(DeviceStream& stream, const float* factor, std::span<const device::GradientPart> parts,
                    std::uint64_t size) {
  stream.launch(device::ScaleGradient{factor, {parts.data(), parts.size(), size}});
}

}  // namespace gossamer
