#include "gossip/chunk_result.h"

#include <utility>

#include "base/check.h"
#include "kernels/vector.h"

namespace gossamer {

void ChunkResult::collect(ChunkExchange& exchange, bool rounds_overlap, std::uint64_t published) const {
  const std::uint32_t chunk = exchange.info.chunk;
  Scratch add = snapshots.temporary(chunk);
  const std::optional<Affine> affine = mixer.result(stream, exchange.info, add.span());
  snapshots.release(exchange);
  if (!affine) return;

  // If the mixer has not measured the correction, a kernel does. The same pass can add it to the vector.
  const bool needs_measuring = !affine->squared_norm && !affine->norm_accumulated;
  const bool added_while_measuring = needs_measuring && exchange.in_place && affine->a == 1;
  if (needs_measuring) {
    std::span<float> target;
    if (added_while_measuring) target = snapshots.in_place_values(exchange);
    add_correction(stream, {add.span()}, target, target, norms.accumulator(chunk));
  }
  if (affine->squared_norm) {
    norms.set(chunk, *affine->squared_norm);
  } else if (rounds_overlap) {
    norms.add_overlapping(chunk);
  } else {
    norms.mark_accumulated(chunk);
  }

  if (!exchange.in_place) return snapshots.store_correction(exchange, affine->a, std::move(add));
  if (!added_while_measuring)
    affine_apply(stream, affine->a, add.span(), snapshots.in_place_values(exchange));
  snapshots.write_back(exchange, /*same_on_all_peers=*/affine->a == 0, published);
}

void ChunkResult::collect_lent_snapshot(ChunkExchange& exchange) const {
  const auto affine = mixer.result(stream, exchange.info, snapshots.flat_snapshot(exchange));
  GOSSAMER_CHECK(affine && affine->norm_accumulated,
                 "a mixer that borrows the snapshot must measure its result");
  snapshots.store_snapshot_as_correction(exchange, affine->a);
  norms.mark_accumulated(exchange.info.chunk);
}

}  // namespace gossamer
