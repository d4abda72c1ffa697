// Tests the schedule and the outer momentum of fragments against their equations, without peers.
#include <gtest/gtest.h>

#include <algorithm>
#include <memory>
#include <vector>

#include "base/random.h"
#include "gossip/snapshot_store.h"
#include "gossip/update/damping.h"
#include "tests/base/saved_state.h"

namespace gossamer::fragments_test {
namespace {

TEST(Fragments, EverySweepExchangesEveryElementOnce) {
  constexpr std::size_t kSize = 37;
  for (const bool gradual : {false, true}) {
    for (const std::uint32_t count : {1u, 2u, 4u, 8u, 16u}) {
      const FragmentSchedule schedule{count, gradual};
      for (std::size_t offset = 0; offset < kSize; ++offset) {
        Round exchanges = 0;
        for (Round round = 0; round < 128; ++round) {
          if (!schedule.includes(round, offset, kSize)) continue;
          ASSERT_EQ(schedule.sweep_of(round), exchanges) << count << " fragments, round " << round;
          ++exchanges;
        }
        EXPECT_EQ(schedule.sweep_of(128), exchanges);
      }
    }
  }
}

// The "neighbour" always sends zeros, so mixing halves the snapshot. The reference keeps explicit anchors.
TEST(Fragments, FollowTheEquationsAcrossCheckpointsAndOutsideChanges) {
  constexpr std::size_t kSize = 64;
  constexpr std::size_t kChunkSize = 4;
  const std::vector<MomentumRange> ranges = {{1, 21, 0.6f, 0.7f}, {22, 8, 0.9f, 0}, {35, 26, 2, 0.6f}};
  std::vector<MomentumRange> by_element(kSize);
  for (const MomentumRange& range : ranges) std::fill_n(&by_element[range.offset], range.count, range);
  std::vector<Bucket> chunks;
  for (std::size_t at = 0; at < kSize; at += kChunkSize) chunks.push_back({at, Layout::flat(kChunkSize)});

  for (const std::uint32_t count : {2u, 4u, 8u, 16u}) {
    Stream stream;
    const EngineSetup setup{.peers = 2, .vector_size = kSize, .fragments = {count, true}};
    SnapshotStore store(setup, {}, 0, kSize, chunks, stream, std::make_shared<ScratchPool>());
    Random random(count, Purpose::test);
    std::vector<float> model(kSize);
    std::vector<double> x(kSize);
    std::vector<double> anchor(kSize);
    for (Round number = 0; number < 100; ++number) {
      const std::vector<VectorSegment> before = store.prepare_lookahead(model, ranges, number);
      const std::size_t fragments = std::min(count, (count >= 8 ? 2u : 1u) << (number / 16));
      for (std::size_t i = 0; i < kSize; ++i) {
        ASSERT_NEAR(model[i], x[i], 1e-4) << count << " fragments, round " << number << ", element " << i;
        const auto full_update = static_cast<float>(random.normal());
        model[i] += full_update;
        const double update = (1 - by_element[i].outer) * full_update;
        x[i] += update;
        if (i / (kSize / fragments) != number % fragments) continue;
        const double ahead = by_element[i].momentum * update;
        const double mixed = (x[i] + ahead) / 2 - ahead;
        x[i] = mixed + by_element[i].outer * (mixed - anchor[i]);
        anchor[i] = mixed;
      }

      const TensorUpdate updates[] = {{.offset = 40, .count = 24}, {.offset = 0, .count = 40}};
      UpdateAdjuster adjuster(/*damps=*/false);
      for (int optimizer = 0; optimizer < 2; ++optimizer)  // the second must not shorten them again
        adjuster.adjust(stream, store.with_outer_momentum(updates), VectorView(before), model, 0);
      OpenRound round;
      round.info.round = number;
      round.exchanges.resize(chunks.size());
      store.take(round, model);
      for (std::uint32_t chunk = 0; chunk < chunks.size(); ++chunk) {
        if (!store.takes_part(chunk, number)) continue;
        ChunkExchange& exchange = round.exchanges[chunk];
        exchange.info.chunk = chunk;
        for (float& value : store.flat_snapshot(exchange)) value *= -0.5f;
        store.store_snapshot_as_correction(exchange, 1);
      }

      // A change between two steps moves the anchor too, so the momentum does not see it.
      const std::size_t changed = random.below(kSize);
      model[changed] += 3;
      x[changed] += 3;
      anchor[changed] += 3;

      if (number % 3 == 0) store.apply(model, number + 1);
      if (number % 7 == 0) {
        SavedState saved;
        store.save_corrections(saved.writer());
        store.set_chunks(chunks);
        ASSERT_TRUE(store.load_corrections(saved.reader()));
      }
    }
  }
}

}  // namespace
}  // namespace gossamer::fragments_test
