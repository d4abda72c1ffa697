#include "runtime/group/data_plane/update_guard.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "kernels/convert.h"
#include "runtime/group/data_plane/session_state.pb.h"

namespace gossamer {
namespace {

// Two updates, because a warm-up schedule may make the first one tiny.
constexpr std::uint64_t kCalibrationUpdates = 2;
constexpr double kCalibrationGrowth = 1e12;
constexpr std::size_t kQueuedStepsMax = 64;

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

// The median is not affected by a few large tensors, such as masks.
float scale_of_model(std::span<const float> magnitudes) {
  std::vector<float> sorted;
  for (const float magnitude : magnitudes)
    if (std::isnormal(magnitude)) sorted.push_back(magnitude);
  std::ranges::sort(sorted);
  return sorted.empty() ? 1 : sorted[(sorted.size() - 1) / 2];
}

}  // namespace

Result<std::vector<float>> largest_magnitudes(Stream& stream, std::span<const VectorView> vectors) {
  Buffer<std::uint32_t> bits(&stream, vectors.size());
  update_max_magnitudes(stream, vectors, bits.span().data());
  const OnHost<std::uint32_t> on_host(&stream, bits.span());
  GOSSAMER_TRY(stream.finish());
  std::vector<float> magnitudes;
  for (const std::uint32_t pattern : on_host.span()) magnitudes.push_back(std::bit_cast<float>(pattern));
  return magnitudes;
}

UpdateGuard::UpdateGuard(const Layout& layout, Stream& stream, double max_growth)
    : layout_(layout),
      stream_(stream),
      max_growth_(max_growth > 0 ? max_growth : HUGE_VAL),
      capacity_(stream.kind() == MemoryKind::host ? 1 : kQueuedStepsMax),
      max_bits_(&stream, capacity_ * layout.tensors().size()),
      magnitudes_(max_bits_.size()),
      history_(layout.tensors().size()) {}

// Diverted kernels may still write to the buffer.
UpdateGuard::~UpdateGuard() { collect_diverted(); }

void UpdateGuard::enqueue(VectorView range, std::size_t offset) {
  GOSSAMER_CHECK(!full(), "too many unchecked measurements");
  std::vector<VectorView> tensors(history_.size());
  for (std::size_t i = 0; i < history_.size(); ++i) {
    const Tensor& tensor = layout_.tensors()[i];
    if (tensor.offset >= offset && tensor.offset < offset + range.size())
      tensors[i] = range.subspan(tensor.offset - offset, tensor.count);
  }
  update_max_magnitudes(stream_, tensors, max_bits_.span().data() + row_of(measured_++));
}

void UpdateGuard::measure(VectorView range, std::size_t offset) {
  collect_diverted();
  enqueue(range, offset);
  ready_ = measured_;
}

void UpdateGuard::measure_with(const std::function<void(const Layout&, std::uint32_t*)>& pass) {
  GOSSAMER_CHECK(!full(), "too many unchecked measurements");
  collect_diverted();
  pass(layout_, max_bits_.span().data() + row_of(measured_));
  ready_ = ++measured_;
}

void UpdateGuard::measure_on(void* stream, VectorView model) {
  static_cast<DeviceStream&>(stream_).divert(stream, [&] { enqueue(model, 0); });
}

void UpdateGuard::collect_diverted() {
  if (std::exchange(ready_, measured_) < measured_) static_cast<DeviceStream&>(stream_).wait_for_diverted();
}

// Moves the rows that are ready to `magnitudes_`.
Result<> UpdateGuard::download() {
  for (std::uint64_t next = checked_; next < ready_; ++next) {
    const std::span<std::uint32_t> bits = max_bits_.span().subspan(row_of(next), history_.size());
    float* const row = magnitudes_.data() + row_of(next);
    if (stream_.kind() == MemoryKind::host) {
      for (std::size_t i = 0; i < bits.size(); ++i) row[i] = std::bit_cast<float>(std::exchange(bits[i], 0u));
    } else {
      auto& device = static_cast<DeviceStream&>(stream_);
      device.download(bits.data(), row, bits.size_bytes());
      device.clear(bits.data(), bits.size_bytes());
    }
  }
  return stream_.finish();
}

Result<> UpdateGuard::accept(VectorView model, bool trained) {
  measure(model);
  GOSSAMER_TRY(download());
  const float* const magnitudes = magnitudes_.data() + row_of(checked_++);
  if (trained) calibrating_ = false;
  const float least = scale_of_model({magnitudes, history_.size()});
  for (std::size_t i = 0; i < history_.size(); ++i) {
    history_[i].last = magnitudes[i];
    history_[i].scale = std::fmax(history_[i].scale, std::fmax(least, magnitudes[i]));  // ignores NaN
  }
  return {};
}

std::vector<double> UpdateGuard::scales() const {
  std::vector<double> scales;
  for (const History& history : history_) scales.push_back(history.scale);
  return scales;
}

void UpdateGuard::raise_scales(std::span<const double> scales) {
  if (scales.size() != history_.size()) return;
  for (std::size_t i = 0; i < scales.size(); ++i) history_[i].scale = std::fmax(history_[i].scale, scales[i]);
}

void UpdateGuard::save(const StateWriter& to) const {
  stored::WeightScales state;
  for (const double scale : scales()) state.add_scales(scale);
  to.message("weight_scales", state);
}

Result<> UpdateGuard::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::WeightScales>("weight_scales"));
  raise_scales(std::vector<double>(state.scales().begin(), state.scales().end()));
  return {};
}

Result<> UpdateGuard::check(double mixed) {
  if (checked_ == ready_) return status_;
  if (status_) status_ = download();
  for (; checked_ < ready_; ++checked_)
    if (status_) status_ = name_cause(check_step(magnitudes_.data() + row_of(checked_), mixed));
  return status_;
}

void UpdateGuard::note_bad_gradient(std::string_view source, std::uint64_t step, float magnitude) {
  // A NaN shows at once, unless a GradScaler skips the step. A large value may show only in the optimizer's
  // state, which is checked less often.
  constexpr std::uint64_t kNonFiniteChecks = 2;
  constexpr std::uint64_t kFiniteChecks = 128;
  const bool is_finite = std::isfinite(magnitude);
  cause_expires_ = measured_ + (is_finite ? kFiniteChecks : kNonFiniteChecks);
  cause_ = fmt::format(
      "the gradient of {} in step {} was {}, unlike those of other peers; check that peer's "
      "data and hardware, or lower the learning rate",
      source, step, is_finite ? fmt::format("as large as {:.3g}", magnitude) : "not finite");
}

Result<> UpdateGuard::name_cause(Result<> status) const {
  if (status) return status;
  std::string& message = status.error().message;
  if (checked_ < cause_expires_)
    message = fmt::format("{}; {}", message.substr(0, message.rfind(';')), cause_);
  else if (shares_gradients_)
    message += "; the gradients are averaged, so the fault may also be on any other peer";
  return status;
}

Result<> UpdateGuard::check_step(const float* magnitudes, double mixed) {
  const bool calibrating = calibrating_;
  const double growth = calibrating ? std::max(max_growth_, kCalibrationGrowth) : max_growth_;
  for (std::size_t i = 0; i < history_.size(); ++i) {
    History& history = history_[i];
    const float magnitude = magnitudes[i];
    if (magnitude == 0) continue;  // includes the tensors that were not measured
    if (!enforced_) {
      if (std::isfinite(magnitude)) history.scale = std::max<double>(history.scale, magnitude);
      continue;
    }
    // Several corrections may have been applied since the last check, so `mixed` gets a margin.
    const double explained = 4 * mixed;
    double limit = history.scale;  // infinity passes only if the tensor contained it when it was accepted
    if (std::isfinite(magnitude)) limit = growth * history.scale + explained;
    if (!(magnitude <= limit)) return rejected_update(layout_.tensors()[i], magnitude, history.last);
    const double scale_max = calibrating ? limit : std::max(2 * history.scale, explained);
    history.scale = std::clamp<double>(magnitude, history.scale, scale_max);
    if (magnitude != history.last) ++history.changes;
    history.last = magnitude;
    if (history.changes == kCalibrationUpdates || ++history.checks == kCalibrationStepsMax)
      calibrating_ = false;
  }
  return {};
}

}  // namespace gossamer
