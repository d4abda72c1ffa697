#include "runtime/session/state_transfer.h"

#include <fmt/format.h>

#include <algorithm>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::size_t kStateChunkSize = std::size_t{4} << 20;  // bytes

// Returns the part of the model that one message carries, starting at element `offset`.
VectorSegment model_chunk(VectorView model, std::size_t offset) {
  VectorSegment first;
  const std::size_t count = std::min(kStateChunkSize / sizeof(float), model.size() - offset);
  model.subspan(offset, count).for_each_segment([&](const VectorSegment& segment) {
    if (segment.offset == 0) first = segment;
  });
  return first;
}

// Appends its input to `messages` in chunks.
class MessageSink final : public ByteSink {
 public:
  explicit MessageSink(std::vector<std::string>& messages) : messages_(messages) {}

  void append(std::span<const std::byte> bytes) override {
    while (!bytes.empty()) {
      if (size_ % kStateChunkSize == 0) messages_.emplace_back();
      const std::size_t count = std::min(bytes.size(), kStateChunkSize - messages_.back().size());
      messages_.back().append(reinterpret_cast<const char*>(bytes.data()), count);
      bytes = bytes.subspan(count);
      size_ += count;
    }
  }
  std::uint64_t size() const { return size_; }

 private:
  std::vector<std::string>& messages_;
  std::uint64_t size_ = 0;
};

}  // namespace

Result<std::vector<std::string>> snapshot_state(ModelState& state, VectorView model, std::uint64_t base_step,
                                                Stream& stream) {
  if (auto* const device = dynamic_cast<DeviceStream*>(&stream))
    device->wait_for_stream(state.model().stream);
  std::vector<std::string> messages(1);  // the header, the model, then the remaining state
  for (std::size_t offset = 0; offset < model.size();) {
    const VectorSegment chunk = model_chunk(model, offset);
    messages.push_back(string_of(OnHost<std::byte>(&stream, chunk.bytes()).span()));
    offset += chunk.count;
  }
  MessageSink sink(messages);
  Writer saved(sink), header;
  GOSSAMER_TRY(state.save(saved));
  header.put(state.step());
  header.put(base_step);
  header.put(sink.size());
  messages.front() = header.string();
  return messages;
}

Result<bool> StateReceiver::receive(std::string_view message) {
  const auto malformed = [this] {
    return fail(Errc::corrupt, fmt::format("peer {} sent malformed training state", sender_));
  };
  const Vector model = state_.model();
  const auto bytes = std::as_bytes(std::span(message));
  if (!saved_) {
    Reader header(bytes);
    step_ = header.get<std::uint64_t>();
    base_step_ = header.get<std::uint64_t>();
    saved_.emplace(header.get<std::uint64_t>());
    if (!header.ok()) return malformed();
  } else if (model_received_ < model.size) {
    const VectorSegment chunk = model_chunk(model.view(), model_received_);
    if (bytes.size() != chunk.bytes().size()) return malformed();
    from_host(&stream_, bytes, chunk.bytes());
    GOSSAMER_TRY(stream_.finish());
    model_received_ += chunk.count;
  } else {
    if (bytes.size() > saved_->size() - saved_received_) return malformed();
    std::ranges::copy(bytes, saved_->data() + saved_received_);
    saved_received_ += bytes.size();
  }
  if (model_received_ < model.size || saved_received_ < saved_->size()) return false;

  Reader reader(saved_->span());
  GOSSAMER_TRY(state_.load(reader));
  if (!reader.ok()) return malformed();
  state_.set_step(step_);
  return true;
}

}  // namespace gossamer
