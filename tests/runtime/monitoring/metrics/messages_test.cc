#include "runtime/monitoring/metrics/messages.h"
#include "runtime/monitoring/metrics/wording.h"

#include <gtest/gtest.h>

namespace gossamer::messages_test {
namespace {

// Gives each numeric member another value, so that a missing or swapped field shows.
template <class Row>
Row numbered() {
  Row row;
  int next = 0;
  Row::each_member(row, [&]<class T>(const char*, T& member) {
    if constexpr (std::is_arithmetic_v<T>) member = static_cast<T>(++next);
  });
  return row;
}

template <class Row>
std::vector<double> numbers_of(const Row& row) {
  std::vector<double> numbers;
  Row::each_member(row, [&]<class T>(const char*, const T& member) {
    if constexpr (std::is_arithmetic_v<T>) numbers.push_back(static_cast<double>(member));
  });
  return numbers;
}

TEST(MetricsMessages, RecordsKeepAllFields) {
  auto record = numbered<IntervalRecord>();
  record.staleness = {{0, 0}, {3, 4}};
  record.scalars = {{"not UTF-8: \xff", 0}, {"norm", HUGE_VAL}};
  record.earlier = {{"norm", {1, 2}}};
  const messages::RecordBatch sent{.records = {{record, {0.5, -1}}, {}}};
  const auto batch = messages::unpack_record_batch(messages::pack(sent)).value();
  EXPECT_FALSE(batch.clock_reading);
  ASSERT_EQ(batch.records.size(), 2u);
  const IntervalRecord& received = batch.records[0].record;
  EXPECT_EQ(numbers_of(received), numbers_of(record));
  EXPECT_EQ(received.staleness, record.staleness);
  EXPECT_EQ(received.scalars, record.scalars);
  EXPECT_EQ(received.earlier, record.earlier);
  EXPECT_EQ(batch.records[0].sketch, sent.records[0].sketch);
  EXPECT_FALSE(received.logged_only);
  EXPECT_TRUE(batch.records[1].record.logged_only);
  EXPECT_TRUE(std::isnan(batch.records[1].record.loss));
}

TEST(MetricsMessages, StatusReportsKeepAllFields) {
  auto sent = numbered<StatusReport>();
  sent.waiting_for = {2, 0};
  sent.staleness = {{1, 2}};
  sent.sent_to = {{3, UINT64_MAX}};
  sent.phase = RunPhase::saving;
  sent.transfers = {{"sending to", 0, 1000, 3000, 20}, {"averaging"}};
  const StatusReport received = messages::unpack_status_report(messages::pack(sent)).value();
  EXPECT_EQ(numbers_of(received), numbers_of(sent));
  EXPECT_EQ(received.waiting_for, sent.waiting_for);
  EXPECT_EQ(received.staleness, sent.staleness);
  EXPECT_EQ(received.sent_to, sent.sent_to);
  EXPECT_EQ(received.phase, sent.phase);
  EXPECT_EQ(describe_activity({.transfers = received.transfers}, [](PeerId) { return "vm"; }),
            "sending to peer 0 (vm): 1.00 kB of 3.00 kB, 20.0 s left; averaging: 0 B");
  sent.phase = static_cast<RunPhase>(kRunPhaseNames.size());
  EXPECT_FALSE(messages::unpack_status_report(messages::pack(sent)));
}

TEST(MetricsMessages, SummariesKeepAllFields) {
  auto sent = numbered<PeerSummary>();
  sent.host = "node";
  sent.scalars = {{"bleu", 0.25}};
  const PeerSummary received = messages::unpack_summary(messages::pack(sent)).value();
  EXPECT_EQ(numbers_of(received), numbers_of(sent));
  EXPECT_EQ(received.host, sent.host);
  EXPECT_EQ(received.scalars, sent.scalars);
}

TEST(MetricsMessages, IncidentsKeepAllFields) {
  for (std::size_t kind = 0; kind < Incident::kKindNames.size(); ++kind) {
    const messages::IncidentReport sent{{static_cast<Incident::Kind>(kind), 1, "text", 2, 3.5}, Duration(4)};
    const auto received = messages::unpack_incident_report(messages::pack(sent)).value();
    EXPECT_EQ(to_json_line(received.incident), to_json_line(sent.incident));
    EXPECT_EQ(received.age, sent.age);
  }
}

TEST(MetricsMessages, InvalidValuesAreRejected) {
  using Reading = messages::ClockReading;
  for (const Reading& reading : {Reading{.origin = static_cast<Reading::Origin>(3)},
                                 Reading{.joined_at = kUnknown}, Reading{.now = HUGE_VAL}})
    EXPECT_FALSE(messages::unpack_record_batch(messages::pack(messages::RecordBatch{reading})));
  EXPECT_FALSE(
      messages::unpack_incident_report(messages::pack(messages::IncidentReport{.age = Duration(-1)})));
  EXPECT_FALSE(messages::unpack_incident_report(""));
  EXPECT_FALSE(messages::unpack_directory(""));
  EXPECT_FALSE(messages::unpack_summary("\x72\x03\x0a\x01x"));  // the scalar "x" has no value
  EXPECT_FALSE(messages::unpack_status_report("\x08"));         // truncated
}

}  // namespace
}  // namespace gossamer::messages_test
