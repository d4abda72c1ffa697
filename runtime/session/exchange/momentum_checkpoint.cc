#include "runtime/session/exchange/momentum_checkpoint.h"

#include <xxhash.h>

#include <algorithm>

#include "gossip/vector_io.h"
#include "kernels/vector.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/session/exchange/exchange.pb.h"
#include "runtime/session/exchange/stored_settings.h"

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

// Returns the bytes of the saved momentum, or none if this job cannot use it.
Result<std::span<const std::byte>> find_saved_momentum(const ExchangeOptions& options, const Layout& layout,
                                                       const StateReader& from) {
  const std::span<const std::byte> none;
  if (!is_elastic_state(from)) return none;
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::ElasticState>("elastic"));
  if (!state.has_outer_momentum()) return none;
  if (find_changed_setting(load_settings(state.settings()), by_name(algorithm_fields(options, layout))))
    return none;
  return from.bytes("outer_momentum", layout.size() * sizeof(float));
}

}  // namespace

bool is_elastic_state(const StateReader& from) { return from.contains("elastic"); }

Result<> save_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                       const StateWriter& to) {
  const auto guard = data.lock();
  const auto& chunks = data.mixers().outer_optimizers();
  std::size_t size = 0;
  for (const auto& [offset, optimizer] : chunks) size += optimizer->momentum().size_bytes();
  // A peer that has joined gets the momentum of each fragment only in that fragment's first round.
  if (size != layout.size() * sizeof(float)) size = 0;
  stored::ElasticState state;
  save_settings(algorithm_fields(options, layout), *state.mutable_settings());
  state.set_has_outer_momentum(size > 0);
  to.message("elastic", state);
  if (size == 0) return {};
  // One flat vector, because the chunks can depend on the number of peers.
  Writer& record = to.begin_record("outer_momentum", size);
  for (const auto& [offset, optimizer] : chunks)
    append_tensor<float>(&data.stream(), record, optimizer->momentum());
  return data.stream().finish();
}

Result<> load_momentum(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                       Collectives& collectives, const StateReader& from) {
  if (options.outer.momentum == 0) return {};
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> saved, find_saved_momentum(options, layout, from));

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
