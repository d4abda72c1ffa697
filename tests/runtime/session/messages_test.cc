// Tests the encoding and validation of the session's control messages, without peers.
#include <gtest/gtest.h>

#include <cmath>
#include <map>
#include <string>
#include <vector>

#include "runtime/group/data_plane/data_plane.pb.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/group/failure_report.h"
#include "runtime/group/group.pb.h"
#include "runtime/session/exchange/exact_step_status.h"

namespace gossamer::session_messages_test {
namespace {

using Bounds = std::vector<std::uint64_t>;

template <class T>
Errc code_of(const Result<T>& result) {
  return result ? Errc::ok : result.error().code;
}

wire::ExactStepReport gradient_report(std::uint64_t size, float magnitude = 0, const Bounds& bounds = {}) {
  wire::ExactStepReport report;
  report.mutable_flags()->set_has_gradient(true);
  report.set_gradient_size(size);
  report.set_largest_magnitude(magnitude);
  for (const std::uint64_t bound : bounds) report.add_bf16_bounds(bound);
  return report;
}

Result<ExactStepStatus> status_of(const std::vector<wire::ExactStepReport>& reports) {
  std::map<PeerId, std::string> values;
  for (PeerId peer = 0; peer < reports.size(); ++peer) values[peer] = reports[peer].SerializeAsString();
  const auto no_difference = [](const ReplicaCheck::Digests&) { return std::string(); };
  GOSSAMER_TRY_ASSIGN(const std::string summary, summarize_exact_step(values, no_difference));
  return parse_exact_step_summary(summary, reports.size());
}

// Each of three peers trains (t), has joined late (j), or has finished with an uncompared model (u).
TEST(SessionMessages, SummaryUnitesFlagsAndPrefersTrainingSource) {
  const std::string kRoles = "tju";
  for (std::size_t combination = 0; combination < 27; ++combination) {
    const std::string roles{kRoles[combination % 3], kRoles[combination / 3 % 3], kRoles[combination / 9]};
    std::vector<wire::ExactStepReport> reports;
    for (const char role : roles) {
      wire::ExactStepFlags& flags = *reports.emplace_back().mutable_flags();
      flags.set_ends_step(role != 'u');
      flags.set_follows(role != 't');
      flags.set_uncompared(role == 'u');
    }
    const ExactStepStatus status = status_of(reports).value();
    EXPECT_EQ(status.any.ends_step(), roles != "uuu") << roles;
    EXPECT_EQ(status.any.follows(), roles != "ttt") << roles;
    const char best_role = kRoles[kRoles.find_first_of(roles)];
    EXPECT_EQ(status.source, roles.find(best_role)) << roles;
  }
}

TEST(SessionMessages, MedianMagnitudeCountsNanAsInfinite) {
  const auto bad = gradient_report(8, NAN);
  EXPECT_EQ(status_of({bad, gradient_report(8, 3), gradient_report(8, 1)}).value().median_magnitude, 3);
  EXPECT_EQ(status_of({bad, gradient_report(8, 3), bad}).value().median_magnitude, HUGE_VALF);
}

TEST(SessionMessages, OutlierNeedsHealthyPeer) {
  const auto bad = gradient_report(8, NAN);
  const auto good = gradient_report(8, 3);
  EXPECT_EQ(status_of({good, gradient_report(8, 1e9f), good}).value().outlier, PeerId{1});
  EXPECT_EQ(status_of({bad, bad, good}).value().outlier, PeerId{1});
  EXPECT_FALSE(status_of({bad, bad}).value().outlier);
  EXPECT_FALSE(status_of({good, gradient_report(8, 300)}).value().outlier);
}

TEST(SessionMessages, DifferentGradientTypesFallBackToFp32) {
  const Bounds bounds{0, 2, 5, 8};
  const auto mixed = gradient_report(8, 0, bounds);
  const ExactStepStatus same = status_of({mixed, mixed}).value();
  EXPECT_EQ(same.format.bf16_bounds(), bounds);
  EXPECT_FALSE(same.any.lacks_copy());
  const ExactStepStatus different = status_of({mixed, gradient_report(8, 0, {0, 8})}).value();
  EXPECT_TRUE(different.format.is_fp32());
  EXPECT_TRUE(different.any.lacks_copy());
}

TEST(SessionMessages, RejectsInvalidExactSteps) {
  EXPECT_EQ(code_of(status_of({gradient_report(8), gradient_report(9)})), Errc::invalid_argument);
  EXPECT_EQ(code_of(status_of({gradient_report(8), wire::ExactStepReport()})), Errc::corrupt);
  for (const Bounds& bounds : {Bounds{1}, Bounds{2, 2}, Bounds{3, 1}, Bounds{0, 9}, Bounds{0, 4, 3, 6}})
    EXPECT_EQ(code_of(status_of({gradient_report(8, 0, bounds)})), Errc::corrupt);

  wire::ExactStepSummary summary;
  summary.mutable_flags()->set_ends_step(true);
  summary.set_source(2);
  EXPECT_TRUE(parse_exact_step_summary(summary.SerializeAsString(), 3));
  EXPECT_EQ(code_of(parse_exact_step_summary(summary.SerializeAsString(), 2)), Errc::corrupt);
  EXPECT_EQ(code_of(parse_exact_step_summary("", 2)), Errc::corrupt);
}

TEST(SessionMessages, AllReduceNeedsCallAndContent) {
  for (const bool has_call : {false, true})
    for (const bool has_content : {false, true}) {
      wire::ControlAllReduceMessage message;
      if (has_call) message.set_call_number(1);
      if (has_content) message.set_value("");
      EXPECT_EQ(ControlAllReduce(0, {}).receive(1, message.SerializeAsString()).has_value(),
                has_call && has_content);
    }
}

TEST(SessionMessages, BarrierChecksTopicAndSender) {
  Barrier barrier(0, 2);
  wire::BarrierProgress progress;
  progress.set_reached(1);
  EXPECT_TRUE(barrier.receive(1, Barrier::kReached, progress.SerializeAsString()));
  EXPECT_FALSE(barrier.receive(2, Barrier::kReached, progress.SerializeAsString()));
  EXPECT_FALSE(barrier.receive(1, Barrier::kReleased, progress.SerializeAsString()));
  EXPECT_FALSE(barrier.receive(1, Barrier::kReached, ""));
  EXPECT_FALSE(barrier.receive(1, Barrier::kReleased, ""));
}

TEST(SessionMessages, HandshakeNeedsBackendAndValidPort) {
  wire::DataPlaneAddress address;
  const auto parse = [&] {
    return parse_session_handshake({.transport_address = address.SerializeAsString()});
  };
  EXPECT_EQ(code_of(parse()), Errc::corrupt);
  address.set_backend("tcp");
  address.set_probe_port(65535);
  EXPECT_EQ(parse().value().probe_port, 65535);
  address.set_probe_port(65536);
  EXPECT_EQ(code_of(parse()), Errc::corrupt);
}

TEST(SessionMessages, LongFailureReportFitsBroadcast) {
  const std::string report = encode_failure_report("cause" + std::string(kBroadcastLimit, 'x'));
  EXPECT_LE(report.size(), kBroadcastLimit);
  EXPECT_TRUE(decode_failure_report(report).starts_with("causex"));
}

}  // namespace
}  // namespace gossamer::session_messages_test
