#include "runtime/session/exchange/gradient_copy.h"

#include <algorithm>

#include "kernels/convert.h"

namespace gossamer {

Result<> GradientCopy::prepare(VectorView layout) {
  const auto guard = data_.lock();
  std::vector<std::span<float>> blocks = data_.idle_memory();
  // Sizes are counted in floats, so that every segment is aligned to 4 bytes.
  std::size_t needed = 0;
  std::size_t idle = 0;
  const auto floats_of = [](const VectorSegment& segment) { return (segment.bytes().size() + 3) / 4; };
  layout.for_each_segment([&](const VectorSegment& segment) { needed += floats_of(segment); });
  for (const std::span<float> block : blocks) idle += block.size();
  if (needed > idle + extra_.size()) {
    extra_ = Buffer<float>(&data_.stream(), needed - idle);
    GOSSAMER_TRY(data_.stream().finish());  // add() uses other streams than the one that clears the buffer
  }
  blocks.push_back(extra_.span());

  segments_.clear();
  auto block = blocks.begin();
  layout.for_each_segment([&](VectorSegment rest) {
    while (rest.count > 0) {
      while (block->empty()) ++block;
      const std::size_t count = std::min(rest.count, block->size_bytes() / rest.element_size());
      segments_.push_back({block->data(), rest.offset, count, rest.type});
      *block = block->subspan(floats_of(segments_.back()));
      rest.offset += count;
      rest.count -= count;
    }
  });
  missing_ = layout.size();
  return {};
}

std::function<bool()> GradientCopy::add(const Vector& part) {
  missing_ -= part.size;
  const auto copy_part = [&] { copy_view(data_.stream(), part.view(), view().subspan(missing_, part.size)); };
  if (part.kind == MemoryKind::host) {
    copy_part();
    return {};
  }
  // If the session's stream waited for this part, it would hold up those that are already being averaged.
  auto& device = static_cast<DeviceStream&>(data_.stream());
  const auto guard = data_.lock();
  device.divert(part.stream, copy_part);
  return device.watch(part.stream);
}

}  // namespace gossamer
