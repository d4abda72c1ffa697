#include "runtime/session/state_transfer.h"

#include <algorithm>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::size_t kStateChunkSize = std::size_t{4} << 20;  // bytes

// Appends its input to `chunks`.
class ChunkSink final : public ByteSink {
 public:
  explicit ChunkSink(Transfers::Chunks& chunks) : chunks_(chunks) {}

  void append(std::span<const std::byte> bytes) override {
    while (!bytes.empty()) {
      if (chunks_.empty() || chunks_.back()->size() == kStateChunkSize)
        chunks_.push_back(std::make_shared<std::string>());
      const std::size_t count = std::min(bytes.size(), kStateChunkSize - chunks_.back()->size());
      chunks_.back()->append(reinterpret_cast<const char*>(bytes.data()), count);
      bytes = bytes.subspan(count);
    }
  }

 private:
  Transfers::Chunks& chunks_;
};

}  // namespace

Transfers::Buffers buffers_of(VectorView model, MemoryKind kind) {
  Transfers::Buffers buffers;
  model.for_each_segment([&](const VectorSegment& segment) {
    buffers.push_back({segment.bytes().data(), segment.bytes().size(), kind});
  });
  return buffers;
}

Result<Transfers::Chunks> snapshot_state(ModelState& state, VectorView model, Stream& stream) {
  if (auto* const device = dynamic_cast<DeviceStream*>(&stream))
    device->wait_for_stream(state.model().stream);
  Transfers::Chunks chunks;
  for (const MemoryView& buffer : buffers_of(model, stream.kind()))
    for (std::size_t at = 0; at < buffer.size; at += kStateChunkSize) {
      const auto chunk = buffer.bytes().subspan(at, std::min(kStateChunkSize, buffer.size - at));
      chunks.push_back(std::make_shared<std::string>(string_of(OnHost<std::byte>(&stream, chunk).span())));
    }
  ChunkSink sink(chunks);
  Writer saved(sink);
  GOSSAMER_TRY(state.save(saved));
  return chunks;
}

Transfers::Allocate state_destination(const Vector& model, AlignedBuffer<std::byte>& saved) {
  return [buffers = buffers_of(model.view(), model.kind), &saved](std::size_t size) mutable {
    for (const MemoryView& buffer : buffers) size -= std::min(size, buffer.size);
    saved = AlignedBuffer<std::byte>(size);
    buffers.push_back({saved.data(), size});
    return buffers;
  };
}

}  // namespace gossamer
