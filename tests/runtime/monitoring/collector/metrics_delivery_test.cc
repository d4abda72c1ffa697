#include "runtime/monitoring/collector/metrics_delivery.h"

#include <gtest/gtest.h>

namespace gossamer::metrics_delivery_test {
namespace {

struct Sender {
  struct Message {
    std::string topic;
    std::string bytes;
  };

  Sender() {
    delivery.connect([this](PeerId to, std::string_view topic, std::string bytes) {
      inboxes[to].push_back({std::string(topic), std::move(bytes)});
      return Result<>();
    });
  }

  messages::RecordBatch batch(PeerId receiver, std::size_t index) {
    return messages::unpack_record_batch(inboxes[receiver].at(index).bytes).value();
  }

  ManualClock clock;
  MetricsDelivery delivery{/*elastic=*/true, clock};
  std::map<PeerId, std::vector<Message>> inboxes;
};

TEST(MetricsDelivery, SuccessorGetsTheClockThenRecentRecordsThenTheSummary) {
  using Origin = messages::ClockReading::Origin;
  for (const std::size_t steps : {std::size_t{0}, std::size_t{3}, MetricsDelivery::kBatchesKept + 2}) {
    Sender sender;
    sender.delivery.announce_join(/*is_new_process=*/true, 1, 2);
    for (std::size_t step = 1; step <= steps; ++step)
      sender.delivery.send_records({messages::Record{{.step = step}}});
    sender.delivery.set_aggregator(std::nullopt);
    ASSERT_TRUE(sender.delivery.send_summary({}));
    EXPECT_EQ(sender.inboxes[0].size(), 1 + steps);
    EXPECT_EQ(sender.batch(0, 0).clock_reading.value().origin, Origin::this_join);

    sender.delivery.set_aggregator(1);
    ASSERT_TRUE(sender.delivery.resend(9));
    const messages::ClockReading reading = sender.batch(1, 0).clock_reading.value();
    EXPECT_EQ(reading.origin, Origin::earlier_join);
    EXPECT_EQ(reading.joined_at, 1);
    EXPECT_EQ(reading.now, 9);
    const std::size_t kept = std::min(steps, MetricsDelivery::kBatchesKept);
    ASSERT_EQ(sender.inboxes[1].size(), kept + 2);
    for (std::size_t i = 1; i <= kept; ++i)
      EXPECT_EQ(sender.batch(1, i).records.at(0).record.step, steps - kept + i);
    EXPECT_EQ(sender.inboxes[1].back().topic, messages::kSummary);
  }
}

TEST(MetricsDelivery, IncidentIsSentOnceWithItsAge) {
  Sender sender;
  sender.delivery.queue_incident({});
  sender.clock.advance(Duration(5));
  ASSERT_TRUE(sender.delivery.send_incidents());
  ASSERT_TRUE(sender.delivery.send_incidents());
  ASSERT_EQ(sender.inboxes[0].size(), 1u);
  EXPECT_EQ(messages::unpack_incident_report(sender.inboxes[0][0].bytes).value().age, Duration(5));
}

TEST(MetricsDelivery, KeepsOnlyTheChangesThatNoAggregatorRecords) {
  Sender sender;
  for (const PeerId failed : {3, 0, 2}) sender.delivery.observe_change({.peer = failed});
  const auto changes = sender.delivery.unrecorded_changes();
  ASSERT_EQ(changes.size(), 2u);
  EXPECT_EQ(changes[0].incident.peer, 0u);
  EXPECT_EQ(changes[1].incident.peer, 2u);

  sender.delivery.set_aggregator(1);
  ASSERT_TRUE(sender.delivery.resend(0));
  sender.delivery.observe_change({.peer = 4});
  EXPECT_TRUE(sender.delivery.unrecorded_changes().empty());
}

}  // namespace
}  // namespace gossamer::metrics_delivery_test
