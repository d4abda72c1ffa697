// Tests when an engine stops waiting for a neighbour, without peers or channels.
#include <gtest/gtest.h>

#include <chrono>
#include <vector>

#include "gossip/async_rounds.h"
#include "gossip/backup_workers.h"
#include "topologies/topology_spec.h"

namespace gossamer::round_policies_test {
namespace {

using namespace std::chrono_literals;

TEST(BackupWorkerPolicy, RenormalizesAndBoundsTheLagOfAnyStragglers) {
  const Neighbourhood edges{.self_weight = 0.4, .in = {{1, 0.1}, {2, 0.2}, {3, 0.3}}, .out = {}};
  constexpr unsigned kAllLate = 0b111;
  for (unsigned late = 1; late <= kAllLate; ++late) {
    SCOPED_TRACE(late);
    OpenRound round;
    round.hops = {edges};
    ChunkExchange exchange;
    exchange.info.round = 5;
    std::vector<Await> missing;
    double arrived_weight = edges.self_weight;
    for (const Edge& edge : edges.in) {
      exchange.awaits.push_back({edge.peer});
      if (late & (1u << (edge.peer - 1)))
        missing.push_back({edge.peer});
      else
        arrived_weight += edge.weight;
    }

    // The other payloads took 80 ms, so the late ones get 10 ms more.
    BackupWorkers workers({.backup_workers = 3, .max_lag = 2});
    EXPECT_FALSE(workers.skip_missing(round, exchange, missing, round.opened + 80ms));
    EXPECT_FALSE(workers.skip_missing(round, exchange, missing, round.opened + 89ms));
    ASSERT_EQ(workers.skip_missing(round, exchange, missing, round.opened + 90ms), late != kAllLate);
    if (late == kAllLate) continue;
    EXPECT_NEAR(round.hops[0].self_weight, edges.self_weight / arrived_weight, 1e-12);
    for (std::size_t i = 0; i < edges.in.size(); ++i)
      EXPECT_NEAR(round.hops[0].in[i].weight, edges.in[i].weight / arrived_weight, 1e-12);

    EXPECT_FALSE(workers.lagging_sender(7));
    for (const Await& await : missing) {
      EXPECT_EQ(workers.lagging_sender(8), await.from);
      EXPECT_FALSE(workers.check_senders({await.from}));
      EXPECT_TRUE(workers.take_late(exchange.key_of(await)));
      EXPECT_FALSE(workers.take_late(exchange.key_of(await)));
    }
    EXPECT_FALSE(workers.lagging_sender(8));
  }
}

TEST(AsyncRoundPolicy, SkipsThenWaitsThenTriesEachIdleNeighbour) {
  for (const std::size_t peers : {2u, 3u, 6u}) {
    for (const std::size_t max_skips : {1u, 4u}) {
      const EngineSetup setup{.peers = peers, .max_skips = max_skips};
      const MixerTraits traits{.asynchronous = true};
      const auto topology = make_topology(family_spec("complete", peers)).value();
      const ViewSchedule views(setup, traits, *topology);
      ManualClock clock;
      AsyncRounds rounds(setup, traits, clock, views);

      // No partner ever replies.
      OpenRounds open;
      for (PeerId partner = 1; partner < peers; ++partner) {
        const Round number = open.size();
        ASSERT_TRUE(rounds.can_publish(open, number));
        ASSERT_TRUE(rounds.should_open_round(open));
        ASSERT_EQ(rounds.edges_to_idle_neighbours(open, number).out.size(), peers - partner);
        OpenRound& round = open[number];
        round.opened = clock.now();
        round.exchanges.emplace_back().awaits.push_back({partner});
        rounds.round_opened(round);

        for (std::size_t skip = 0; skip < max_skips; ++skip) {
          ASSERT_TRUE(rounds.can_publish(open, number + 1));
          EXPECT_FALSE(rounds.should_open_round(open));
        }
        EXPECT_FALSE(rounds.can_publish(open, number + 1));
        clock.set(rounds.deadline(round).value());
      }
      EXPECT_FALSE(rounds.can_publish(open, open.size())) << "no neighbour is idle";
    }
  }
}

TEST(AsyncRoundPolicy, FindsAnIdleNeighbourInTheFollowingGraphs) {
  const auto topology = make_topology(family_spec("one-peer-exponential", 8)).value();
  for (const std::uint32_t fragments : {1u, 4u}) {
    const EngineSetup setup{.peers = 8, .fragments = {.count = fragments}};
    const MixerTraits traits{.asynchronous = true};
    const ViewSchedule views(setup, traits, *topology);
    const ManualClock clock;
    const AsyncRounds rounds(setup, traits, clock, views);

    constexpr PeerId kFrozen = 1;
    OpenRounds open;
    open[0].exchanges.emplace_back().awaits.push_back({kFrozen});
    for (Round next = 1; next <= fragments * topology->period(); ++next) {
      const Neighbourhood edges = rounds.edges_to_idle_neighbours(open, next);
      ASSERT_EQ(edges.out.size(), 1u) << "round " << next << " with " << fragments << " fragments";
      EXPECT_NE(edges.out.front().peer, kFrozen);
    }
  }
}

}  // namespace
}  // namespace gossamer::round_policies_test
