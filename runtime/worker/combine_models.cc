#include "runtime/worker/combine_models.h"

#include <algorithm>
#include <vector>

#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Group::broadcast() takes host memory.
Result<> broadcast_floats(ExchangeSession& session, Stream& stream, std::span<const float> own,
                          std::span<float> result, PeerId source) {
  if (stream.kind() == MemoryKind::host) {
    copy(own, result);
    return session.group().broadcast(std::as_writable_bytes(result), source);
  }
  const OnHost<float> on_host(&stream, own);
  std::vector<float> values(on_host.span().begin(), on_host.span().end());
  GOSSAMER_TRY(session.group().broadcast(std::as_writable_bytes(std::span(values)), source));
  from_host<float>(&stream, values, result);
  return {};
}

}  // namespace

Result<double> combine_models(ExchangeSession& session, Stream* device, Vector model, Vector result,
                              std::optional<PeerId> source, AveragePrecision precision) {
  constexpr std::size_t kMinChunk = 1 << 18;  // elements
  constexpr std::size_t kMaxChunk = 1 << 22;
  Stream host;
  Stream& stream = device ? *device : host;
  const auto wait_for_caller = [&] {
    if (device) static_cast<DeviceStream&>(*device).wait_for_stream(model.stream);
  };
  const std::size_t chunk = std::min(model.size, std::clamp(model.size / 32, kMinChunk, kMaxChunk));
  // These buffers add to the peak memory of the whole run, so an fp32 array on the host is read where it is.
  const bool copies = device != nullptr || !model.view().is_flat();
  Buffer<float> own_buffer(device, copies ? chunk : 0);
  Buffer<float> common_buffer(device, chunk);
  double squared = 0;
  const std::size_t element_size = !source && precision == AveragePrecision::bf16 ? 2 : sizeof(float);
  TransferTracker::Scope transfer(session.group().transfer_tracker(),
                                  source ? "copying the model" : "averaging the model",
                                  model.size * element_size);
  wait_for_caller();
  for (std::size_t offset = 0; offset < model.size; offset += chunk) {
    const std::size_t count = std::min(chunk, model.size - offset);
    transfer.begin_part(count * element_size);
    const VectorView part = model.view().subspan(offset, count);
    const std::span<float> own = copies ? own_buffer.span().first(count) : part.flat();
    const std::span<float> common = common_buffer.span().first(count);
    if (copies) read_view(stream, part, own);
    GOSSAMER_TRY(stream.finish());
    if (source) {
      GOSSAMER_TRY(broadcast_floats(session, stream, own, common, *source));
    } else {
      GOSSAMER_TRY(session.average({own.data(), count, model.kind, model.stream},
                                   {common.data(), count, model.kind, model.stream}, precision));
      wait_for_caller();
    }
    squared += squared_distance(stream, own, common);
    write_view(stream, common, result.view().subspan(offset, count));
  }
  GOSSAMER_TRY(stream.finish());
  return squared;
}

}  // namespace gossamer
