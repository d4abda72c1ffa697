#include "runtime/state/sketch_queue.h"

#include <utility>

#include "kernels/convert.h"
#include "kernels/device/vector.h"
#include "kernels/vector.h"

namespace gossamer {

// 256 buckets estimate a squared norm to within about 9 %.
SketchQueue::SketchQueue(Stream* device)
    : device_(static_cast<DeviceStream*>(device)), output_(device, device::kSketchBuckets) {}

Result<> SketchQueue::push(Vector model, std::uint64_t seed) {
  std::vector<double>& values = pending_.emplace_back(output_.size());
  if (device_ == nullptr) return add(model.view(), seed, values);
  const std::span<double> output = output_.span();
  device_->clear(output.data(), output.size_bytes());
  device_->wait_for_stream(model.stream);
  GOSSAMER_TRY(add(model.view(), seed, output));
  device_->signal_stream(model.stream);
  device_->download(output.data(), values.data(), output.size_bytes());
  return {};
}

// The result does not depend on how the model is stored, which may differ between peers.
Result<> SketchQueue::add(VectorView model, std::uint64_t seed, std::span<double> sum, std::size_t start) {
  if (model.is_flat()) {
    if (device_) return add_sketch(*device_, model.flat(), seed, sum, start);
    sketch(model.flat(), seed, output_.span(), start);
    for (std::size_t i = 0; i < sum.size(); ++i) sum[i] += output_.span()[i];
    return {};
  }
  // Other models are converted to fp32 block by block. A block is a multiple of the size of the sketch.
  constexpr std::size_t kBlocks = 64;
  constexpr std::size_t kMinBlockSize = 1 << 16;
  constexpr std::size_t kMaxBlockSize = 1 << 22;
  const std::size_t whole_rows = model.size() / kBlocks / sum.size() * sum.size();
  if (block_.size() == 0)
    block_ = Buffer<float>(device_, std::clamp(whole_rows, kMinBlockSize, kMaxBlockSize));
  Stream host;
  for (std::size_t offset = 0; offset < model.size(); offset += block_.size()) {
    const std::span<float> block = block_.span().first(std::min(block_.size(), model.size() - offset));
    read_view(device_ ? *device_ : host, model.subspan(offset, block.size()), block);
    GOSSAMER_TRY(add(block, seed, sum, offset));
  }
  return {};
}

Result<SketchQueue::Sketches> SketchQueue::take(bool wait) {
  if (device_ != nullptr && !pending_.empty()) {
    if (!wait && !device_->idle()) return Sketches();
    GOSSAMER_TRY(device_->finish());
  }
  return std::exchange(pending_, {});
}

}  // namespace gossamer
