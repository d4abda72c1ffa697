#include "runtime/session/update_guard.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "kernels/convert.h"

namespace gossamer {
namespace {

// Two updates, because a warm-up schedule may make the first one tiny.
constexpr std::uint64_t kCalibrationUpdates = 2;
// With bf16 and a small learning rate, the largest weights may never change. A GradScaler skips fewer steps.
constexpr std::uint64_t kCalibrationChecksMax = 32;
constexpr double kCalibrationGrowth = 1e12;

Failure rejected_update(const Tensor& tensor, float magnitude, float last) {
  const std::string subject = tensor.name.empty() ? "the model" : fmt::format("'{}'", tensor.name);
  if (!std::isfinite(magnitude))
    return fail(
        Errc::diverged,
        fmt::format("a weight of {} became NaN or infinite; lower the learning rate, or check this peer's "
                    "data and hardware",
                    subject));
  return fail(
      Errc::diverged,
      fmt::format("the largest weight of {} jumped from {:.3g} to {:.3g}; lower the learning rate, check "
                  "this peer's data and hardware, or increase max_weight_growth if this is intended",
                  subject, last, magnitude));
}

}  // namespace

UpdateGuard::UpdateGuard(const Layout& layout, Stream& stream, double max_growth)
    : layout_(layout),
      stream_(stream),
      max_growth_(max_growth > 0 ? max_growth : HUGE_VAL),
      max_bits_(&stream, layout.tensors().size()),
      magnitudes_(max_bits_.size()),
      history_(max_bits_.size()) {}

void UpdateGuard::measure(VectorView range, std::size_t offset) {
  measured_ = true;
  for (std::size_t i = 0; i < history_.size(); ++i) {
    const Tensor& tensor = layout_.tensors()[i];
    if (tensor.offset >= offset && tensor.offset < offset + range.size())
      update_max_magnitude(stream_, range.subspan(tensor.offset - offset, tensor.count),
                           max_bits_.span().data() + i);
  }
}

Result<> UpdateGuard::collect() {
  measured_ = false;
  const std::span<std::uint32_t> bits = max_bits_.span();
  if (stream_.kind() == MemoryKind::host) {
    for (std::size_t i = 0; i < bits.size(); ++i)
      magnitudes_[i] = std::bit_cast<float>(std::exchange(bits[i], 0u));
    return {};
  }
  auto& device = static_cast<DeviceStream&>(stream_);
  device.download(bits.data(), magnitudes_.data(), bits.size_bytes());
  device.clear(bits.data(), bits.size_bytes());
  return device.finish();
}

Result<> UpdateGuard::accept(VectorView model, bool trained) {
  measure(model);
  GOSSAMER_TRY(collect());
  if (trained) calibrating_ = false;
  for (std::size_t i = 0; i < history_.size(); ++i) {
    history_[i].last = magnitudes_[i];
    history_[i].scale = std::fmax(history_[i].scale, magnitudes_[i]);  // ignores NaN
  }
  return {};
}

Result<> UpdateGuard::check(double mixed) {
  if (!status_ || !measured_) return status_;
  GOSSAMER_TRY(collect());
  const bool calibrating = calibrating_;
  const double growth = calibrating ? std::max(max_growth_, kCalibrationGrowth) : max_growth_;
  for (std::size_t i = 0; i < history_.size(); ++i) {
    History& history = history_[i];
    const float magnitude = magnitudes_[i];
    if (magnitude == 0) continue;  // includes the tensors that were not measured
    // Several corrections may have been applied since the last check, so `mixed` gets a margin.
    const double explained = 4 * mixed;
    const double limit = std::isfinite(magnitude) ? growth * history.scale + explained : history.scale;
    if (!(magnitude <= limit))
      return status_ = rejected_update(layout_.tensors()[i], magnitude, history.last);
    history.scale = std::clamp<double>(magnitude, history.scale,
                                       calibrating ? limit : std::max(2 * history.scale, explained));
    history.changes += std::exchange(history.last, magnitude) != magnitude;
    if (history.changes == kCalibrationUpdates || ++history.checks == kCalibrationChecksMax)
      calibrating_ = false;
  }
  return {};
}

}  // namespace gossamer
