#include "runtime/worker/averaging/combine_models.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <string>
#include <vector>

#include "gossip/collectives/difference_format.h"
#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/group/average_base.h"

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

// What all members have in common.
struct SharedWeights {
  bool model = false;  // as before the first step, and during the exact start
  bool base = false;   // a peer that has returned since the last average has another base, or none
};

// Collective. Compares the members' digests.
Result<SharedWeights> compare_digests(Group& group, std::uint64_t model, std::optional<std::uint64_t> base) {
  const std::string model_part = fmt::format("{:016x}", model);
  const std::string base_part = base ? fmt::format("/{:016x}", *base) : "/none";
  GOSSAMER_TRY_ASSIGN(const std::vector<std::string> all, group.all_gather(model_part + base_part));
  SharedWeights shared{.model = true, .base = base.has_value()};
  for (const std::string& theirs : all) {
    if (theirs.empty()) continue;  // an absent peer
    if (!theirs.starts_with(model_part)) shared.model = false;
    if (!theirs.ends_with(base_part)) shared.base = false;
  }
  return shared;
}

std::uint64_t digest_of_weights(Stream& stream, VectorView weights) {
  // A device's weights pass through host memory, so many elements at a time.
  constexpr std::size_t kPartSize = std::size_t{1} << 18;
  std::uint64_t digest = 0;
  for (std::size_t offset = 0; offset < weights.size(); offset += kPartSize) {
    const VectorView part = weights.subspan(offset, std::min(kPartSize, weights.size() - offset));
    part.for_each_segment([&](const VectorSegment& segment) {
      const OnHost<std::byte> bytes(&stream, segment.bytes());
      digest = XXH3_64bits_withSeed(bytes.span().data(), bytes.span().size(), digest);
    });
  }
  return digest;
}

// Returns the elements per chunk. All chunks have about that many.
std::size_t chunk_size_to_combine(std::size_t size) {
  constexpr std::size_t kMinChunk = 1 << 18;
  constexpr std::size_t kMaxChunk = 1 << 22;
  const std::size_t limit = std::clamp(size / 32, kMinChunk, kMaxChunk);
  const std::size_t chunks = std::max<std::size_t>((size + limit - 1) / limit, 1);
  return (size + chunks - 1) / chunks;
}

}  // namespace

Result<double> combine_models(ExchangeSession& session, Stream* device, Vector model, Vector result,
                              std::optional<PeerId> source, AverageBase* base) {
  Stream host;
  Stream& stream = device ? *device : host;
  const auto wait_for_caller = [&] {
    if (device) static_cast<DeviceStream&>(*device).wait_for_stream(model.stream);
  };
  wait_for_caller();

  SharedWeights shared;
  if (base && !source && session.has_slow_link()) {
    const std::uint64_t digest = digest_of_weights(stream, model.view());
    GOSSAMER_TRY_ASSIGN(shared, compare_digests(session.group(), digest, base->digest(model.size)));
  }
  const bool keeps_base = base && !source && session.keeps_bases();
  if (keeps_base) base->begin_writing(model.size);
  const auto bytes_of = [&](std::size_t count) {
    return shared.base ? difference_payload_size(count) : count * sizeof(float);
  };
  const std::size_t chunk = chunk_size_to_combine(model.size);
  // These buffers add to the peak memory of the whole run, so an fp32 array on the host is read where it is.
  const bool copies = device != nullptr || !model.view().is_flat();
  Buffer<float> own_buffer(device, copies ? chunk : 0);
  Buffer<float> common_buffer(device, chunk);
  double squared = 0;
  TransferTracker::Scope transfer(session.group().transfer_tracker(),
                                  source ? "copying the model" : "averaging the model", bytes_of(model.size));
  for (std::size_t offset = 0; offset < model.size; offset += chunk) {
    const std::size_t count = std::min(chunk, model.size - offset);
    transfer.begin_part(bytes_of(count));
    const VectorView part = model.view().subspan(offset, count);
    const std::span<float> own = copies ? own_buffer.span().first(count) : part.flat();
    const std::span<float> common = common_buffer.span().first(count);
    if (copies) read_view(stream, part, own);
    GOSSAMER_TRY(stream.finish());
    if (shared.model) {
      copy(stream, own, common);
    } else if (source) {
      GOSSAMER_TRY(broadcast_floats(session, stream, own, common, *source));
    } else {
      const auto origin = shared.base ? base->values(offset, count) : std::span<const float>();
      GOSSAMER_TRY(session.average_weights({own.data(), count, model.kind, model.stream},
                                           {common.data(), count, model.kind, model.stream}, origin));
      wait_for_caller();
    }
    if (keeps_base) base->append(stream, common);
    squared += squared_distance(stream, own, common);
    write_view(stream, common, result.view().subspan(offset, count));
  }
  if (base && !keeps_base) base->clear();
  GOSSAMER_TRY(stream.finish());
  return squared;
}

}  // namespace gossamer
