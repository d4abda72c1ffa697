// Peers change their records at their own pace, while the network delays and reorders the copies.
#include "runtime/coordination/progress/progress_table.h"

#include "runtime/coordination/messages.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::progress_table_test {
namespace {

constexpr std::uint64_t kChanges = 20;

Result<> count_evaluation(ProgressTable& table) {
  return table.update([](PeerProgress& own) { ++own.evaluations_ended; });
}

std::uint64_t evaluations(const std::optional<PeerProgress>& record) {
  return record ? record->evaluations_ended : 0;
}

TEST(ProgressTable, RecordsNeverGoBackAndTheLastOneArrives) {
  for_each_case([](Choices& choose) {
    const std::size_t peers = choose.between(2, 5);
    Cluster::run(disturbed_setup(peers, choose), [&](Cluster::Process& self) -> Result<> {
      Group& group = self.session().group();
      ProgressTable table(group);
      group.protocols().add(table);
      const auto next = static_cast<PeerId>((self.rank() + 1) % peers);
      const auto previous = static_cast<PeerId>((self.rank() + peers - 1) % peers);
      std::uint64_t seen = 0;
      const auto has_seen_all = [&] {
        EXPECT_GE(evaluations(table.of(previous)), seen);
        seen = evaluations(table.of(previous));
        return seen == kChanges;
      };
      for (std::uint64_t change = 0; change < kChanges; ++change) {
        GOSSAMER_TRY(self.compute());
        GOSSAMER_TRY(count_evaluation(table));
        GOSSAMER_TRY(table.send_to(choose.one_in(2) ? kAllPeers : next));
        has_seen_all();
      }
      GOSSAMER_TRY(group.wait(has_seen_all));
      return self.finish();
    });
  });
}

TEST(ProgressTable, OnlyAWatcherHearsOfEveryChange) {
  for_each_case([](Choices& choose) {
    Cluster::run(disturbed_setup(3, choose), [&](Cluster::Process& self) -> Result<> {
      Group& group = self.session().group();
      ProgressTable table(group);
      group.protocols().add(table);
      if (self.rank() == 0) {
        for (std::uint64_t step = 0; step < kChanges; ++step) {
          if (step % 4 == 0) table.note_collective(step);
          GOSSAMER_TRY(self.compute());
          GOSSAMER_TRY(count_evaluation(table));
        }
      } else if (self.rank() == 1) {
        GOSSAMER_TRY(table.watch(0, /*since=*/1));
        GOSSAMER_TRY(self.compute());
        GOSSAMER_TRY(table.watch(0, /*since=*/5));
        const auto has_seen_all = [&] {
          const std::optional<PeerProgress> reply = table.watched(0);
          EXPECT_TRUE(!reply || reply->next_collective_step.value_or(8) == 8) << "answers the first request";
          return evaluations(reply) == kChanges;
        };
        GOSSAMER_TRY(group.wait(has_seen_all));
        EXPECT_EQ(table.watched(0)->next_collective_step, 8u);
      }
      GOSSAMER_TRY(self.finish());
      EXPECT_EQ(table.take_news().empty(), self.rank() != 1);
      return {};
    });
  });
}

TEST(ProgressTable, NewsIncludeReplacedRecordsAndThoseOfEarlierProcessesDoNotCount) {
  Cluster::run(calm_setup(2), [](Cluster::Process& self) -> Result<> {
    Group& group = self.session().group();
    ProgressTable table(group);
    group.protocols().add(table);
    if (self.rank() == 0) {
      wire::WorkerMessage earlier;
      earlier.mutable_progress()->set_incarnation(group.incarnation(0) - 1);
      earlier.mutable_progress()->set_version(100);
      earlier.mutable_progress()->set_evaluations_ended(100);
      GOSSAMER_TRY(group.send(1, "progress", earlier.SerializeAsString()));
      GOSSAMER_TRY(group.barrier());
      GOSSAMER_TRY(group.barrier());
      GOSSAMER_TRY(count_evaluation(table));
      GOSSAMER_TRY(table.send_to(1));
    } else {
      GOSSAMER_TRY(group.barrier());
      EXPECT_FALSE(table.of(0));
      EXPECT_TRUE(table.records().empty());
      GOSSAMER_TRY(group.barrier());
      GOSSAMER_TRY(group.wait([&] { return table.of(0).has_value(); }));
      EXPECT_EQ(evaluations(table.of(0)), 1u);
      EXPECT_EQ(table.take_news().size(), 2u);
    }
    return self.finish();
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::progress_table_test
