#include "runtime/session/exchange/momentum_checkpoint.h"

#include <xxhash.h>

#include <algorithm>

#include "gossip/vector_io.h"
#include "kernels/vector.h"
#include "runtime/session/data_plane/config_fields.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer {
namespace {

// Replaces `momentum` with the mean of the peers' `saved` values, which are empty if a peer has none.
Result<> average_momentum(DataPlane& data, Collectives& collectives, std::span<const std::byte> saved,
                          std::span<float> momentum) {
  // The last element yields the share of peers that contributed, even if one fails during the call.
  std::vector<float> own(momentum.size() + 1);
  std::ranges::copy(saved, std::as_writable_bytes(std::span(own)).begin());
  own.back() = saved.empty() ? 0 : 1;
  Stream& stream = data.stream();
  auto guard = data.lock();
  Buffer<float> mean(&stream, own.size());
  from_host<float>(&stream, own, mean.span());
  GOSSAMER_TRY(stream.finish());
  guard.unlock();
  GOSSAMER_TRY(collectives.average_weights(mean.span(), mean.span()));
  guard.lock();
  const float share = OnHost<float>(&stream, mean.span().last(1)).span()[0];
  if (share > 0) scale(stream, 1 / share, mean.span());
  copy(stream, mean.span().first(momentum.size()), momentum);
  return stream.finish();
}

}  // namespace

Result<> save_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data, Writer& to) {
  to.text(kMomentumFormat);
  to.put(hash_of(algorithm_fields(options, layout)));
  const auto guard = data.lock();
  const auto& chunks = data.mixers().outer_optimizers();
  if (std::ranges::any_of(chunks, [](const auto& chunk) { return chunk.second->momentum().empty(); }))
    return {};
  // One flat vector, because the chunks can depend on the number of peers.
  for (const auto& [offset, optimizer] : chunks)
    to.bytes(OnHost<std::byte>(&data.stream(), std::as_bytes(optimizer->momentum())).span());
  return data.stream().finish();
}

Result<> load_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                       Collectives& collectives, Reader& from) {
  if (options.outer.momentum == 0) return {};
  const bool compatible = from.text() == kMomentumFormat &&
                          from.get<std::uint64_t>() == hash_of(algorithm_fields(options, layout));
  const auto saved = from.bytes(compatible ? from.left() : 0);
  if (!saved.empty() && saved.size() != layout.size() * sizeof(float))
    return fail(Errc::corrupt, "the saved outer momentum has the wrong size; resume from another checkpoint");

  // Over all-reduce the peers usually have the same values already, which saves traffic on a slow link.
  wire::SavedMomentum own;
  own.set_hash(XXH3_64bits(saved.data(), saved.size()));
  GOSSAMER_TRY_ASSIGN(const auto all, collectives.all_gather_messages(own));
  const bool equal = std::ranges::all_of(
      all, [&](const wire::SavedMomentum& other) { return !other.has_hash() || other.hash() == own.hash(); });
  for (const auto& [offset, optimizer] : data.mixers().outer_optimizers()) {
    const std::span<float> momentum = optimizer->momentum();
    const auto part = saved.empty() ? saved : saved.subspan(offset * sizeof(float), momentum.size_bytes());
    if (!equal) {
      GOSSAMER_TRY(average_momentum(data, collectives, part, momentum));
    } else if (!part.empty()) {
      const auto guard = data.lock();
      from_host(&data.stream(), part, std::as_writable_bytes(momentum));
      GOSSAMER_TRY(data.stream().finish());
    }
  }
  return {};
}

void continue_momentum_warmup(const ExchangeOptions& options, DataPlane& data, std::uint64_t steps) {
  const SynchronizationOptions& schedule = options.synchronization;
  const auto guard = data.lock();
  for (const auto& [offset, optimizer] : data.mixers().outer_optimizers())
    optimizer->set_earlier_rounds(schedule.exchanges_in(steps) / schedule.fragments);
}

}  // namespace gossamer
