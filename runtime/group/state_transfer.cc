#include "runtime/group/state_transfer.h"

#include <algorithm>

#include "base/input_limits.h"
#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::size_t kStateChunkSize = std::size_t{4} << 20;  // bytes
// A state of up to this many times the model's size may exceed the available memory, and spill to disk.
constexpr std::size_t kSpilledModelsMax = 16;

}  // namespace

Transfers::Buffers buffers_of(VectorView model, MemoryKind kind) {
  Transfers::Buffers buffers;
  model.for_each_segment([&](const VectorSegment& segment) {
    buffers.push_back({segment.bytes().data(), segment.bytes().size(), kind});
  });
  return buffers;
}

Result<SpillBuffer> snapshot_state(ModelState& state, VectorView model, Stream& stream,
                                   ModelState::Part part) {
  if (part == ModelState::Part::outline) model = VectorView();
  if (auto* const device = dynamic_cast<DeviceStream*>(&stream))
    device->wait_for_stream(state.model().stream);
  SpillWriter snapshot;
  for (const MemoryView& buffer : buffers_of(model, stream.kind()))
    for (std::size_t at = 0; at < buffer.size; at += kStateChunkSize) {
      const auto chunk = buffer.bytes().subspan(at, std::min(kStateChunkSize, buffer.size - at));
      snapshot.append(OnHost<std::byte>(&stream, chunk).span());
    }
  Writer saved(snapshot);
  GOSSAMER_TRY(state.save_part(part, saved));
  return snapshot.finish();
}

void send_snapshot(Transfers& transfers, PeerId to, Transfers::Tag tag, const SpillBuffer& snapshot,
                   ModelState::Part part) {
  using Content = Transfers::Content;
  const auto release = [snapshot](MemoryView range) { snapshot.release({range.data, range.size}); };
  transfers.send_detached(to, tag, {MemoryView{snapshot.bytes().data(), snapshot.bytes().size()}}, release,
                          part == ModelState::Part::outline ? Content::metadata : Content::tensors);
}

void receive_snapshot(Transfers& transfers, PeerId from, Transfers::Tag tag, Transfers::Buffers model,
                      SpillBuffer& saved) {
  auto allocate = [buffers = std::move(model), &saved](std::size_t size) mutable {
    std::size_t model_size = 0;
    for (const MemoryView& buffer : buffers) model_size += buffer.size;
    size -= std::min(size, model_size);
    if (size > kSpilledModelsMax * model_size && !check_announced_size(size, "the state"))
      return buffers;  // the transfer fails, and reports both sizes
    saved = SpillBuffer(size);
    buffers.push_back({saved.bytes().data(), size});
    return buffers;
  };
  transfers.receive(from, tag, std::move(allocate), [&saved](MemoryView range) {
    saved.release({range.data, range.size});
  });
}

}  // namespace gossamer
