#include "kernels/clipping.h"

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
  const device::SaveSpike work{decision, parts.data(), parts.size(), saved.data(), saved.size()};
  if (stream.kind() == MemoryKind::host)
    work.copy(0, 1);
  else
    static_cast<DeviceStream&>(stream).launch(work);
}

}  // namespace gossamer
