#include "runtime/worker/sketch_queue.h"

#include <utility>

#include "kernels/device/vector.h"
#include "kernels/vector.h"

namespace gossamer {

// 256 buckets estimate a squared norm to within about 9 %.
SketchQueue::SketchQueue(Stream* device)
    : device_(static_cast<DeviceStream*>(device)), output_(device, device::kSketchBuckets) {}

Result<> SketchQueue::push(Vector model, std::uint64_t seed) {
  std::vector<double>& values = pending_.emplace_back(output_.size());
  if (device_ == nullptr) {
    sketch(model.span(), seed, values);
    return {};
  }
  const std::span<double> output = output_.span();
  device_->clear(output.data(), output.size_bytes());
  device_->wait_for_stream(model.stream);
  GOSSAMER_TRY(add_sketch(*device_, model.span(), seed, output));
  device_->signal_stream(model.stream);
  device_->download(output.data(), values.data(), output.size_bytes());
  return {};
}

Result<SketchQueue::Sketches> SketchQueue::take(bool wait) {
  constexpr std::size_t kPendingMax = 64;  // the stream may never be idle if every step is recorded
  if (device_ != nullptr && !pending_.empty()) {
    if (!wait && pending_.size() < kPendingMax && !device_->idle()) return Sketches();
    GOSSAMER_TRY(device_->finish());
  }
  return std::exchange(pending_, {});
}

}  // namespace gossamer
