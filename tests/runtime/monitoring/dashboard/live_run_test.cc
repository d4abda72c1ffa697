// Tests for the dashboard's model of a run.
#include "runtime/monitoring/dashboard/live_run.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <nlohmann/json.hpp>
#include <utility>

#include "runtime/monitoring/dashboard/live_text.h"
#include "topologies/topology_spec.h"

namespace gossamer::live_run_test {
namespace {

using Json = nlohmann::json;
using State = LivePeer::State;

class LiveRunTest : public testing::Test {
 protected:
  // Returns the report of a peer that takes ten steps per second and sends 100 bytes to each neighbour per
  // step.
  static StatusReport training_report(PeerId peer, double seconds) {
    const auto step = static_cast<std::uint64_t>(10 * seconds);
    return {.step = step,
            .round = step,
            .bytes_sent = 200 * step,
            .bytes_received = 200 * step,
            .seconds = seconds,
            .loss = 1,
            .wait_s = seconds / 4,
            .staleness = {{(peer + 1) % 4, 0}, {(peer + 3) % 4, 0}},
            .sent_to = {{(peer + 1) % 4, 100 * step}, {(peer + 3) % 4, 100 * step}},
            .steps = 1000,
            .left_s = 100 - seconds,
            .step_s = 0.1,
            .waiting_share = 0.25};
  }
  void until(double seconds, PeerId skipped = 4) {
    for (; seconds_ < seconds; ++seconds_) {
      for (PeerId peer = 0; peer < 4; ++peer)
        if (peer != skipped) run_.status_report(peer, training_report(peer, seconds_), now());
    }
  }
  Time now() const { return Time{1'000'000'000'000} + from_seconds(seconds_); }
  Json state() const { return Json::parse(state_json(run_, now())); }

  std::unique_ptr<Topology> topology_ = std::move(*make_topology(family_spec("ring", 4)));
  double seconds_ = 1;
  LiveRun run_{{.name = "a \"run\"\n\xff",
                .algorithm = "d-psgd",
                .topology = topology_.get(),
                .steps = 1000,
                .hosts = {"n1", "n1", "n2", "<b>"},
                .present = {true, true, true, true},
                .stall = std::chrono::seconds(5)}};
};

TEST_F(LiveRunTest, ComputesRecentRates) {
  until(20);
  const LivePeer peer = run_.peers(now())[2];
  EXPECT_EQ(peer.state, State::training);
  EXPECT_NEAR(peer.step_s, 0.1, 1e-9);
  EXPECT_NEAR(peer.waiting_share, 0.25, 1e-9);
  EXPECT_NEAR(peer.bytes_per_s, 2000, 1e-6);
  EXPECT_EQ(run_.edges(now()).size(), 8u);
  EXPECT_NEAR(run_.edges(now())[0].bytes_per_s, 1000, 1e-6);
  EXPECT_NEAR(run_.seconds_left(), 81, 1);
}

TEST_F(LiveRunTest, WeightsTheMeanLossByTheMicroBatches) {
  until(3);
  StatusReport fast = training_report(2, seconds_);
  fast.loss = 9;
  fast.loss_weight = 5;
  run_.status_report(2, fast, now());
  EXPECT_EQ(run_.mean().loss, (3 * 1 + 5 * 9) / 8.);
}

TEST_F(LiveRunTest, TracksSilentAndDeadPeers) {
  until(20);
  until(30, 3);
  EXPECT_EQ(run_.peers(now())[3].state, State::silent);
  EXPECT_NEAR(run_.peers(now())[3].silent_s, 11, 1e-6);
  run_.event({Event::Kind::died, 3, "peer 3 is gone"});
  EXPECT_EQ(run_.peers(now())[3].state, State::gone);
  EXPECT_TRUE(std::isnan(run_.peers(now())[3].step_s)) << "a dead peer has no step time";
  EXPECT_FALSE(std::isnan(run_.peers(now())[2].step_s));
  EXPECT_EQ(run_.edges(now()).size(), 4u) << "the edges of peer 3 must be removed";
  run_.event({Event::Kind::entered, 3, "peer 3 is a member again"});
  until(33);
  EXPECT_EQ(run_.peers(now())[3].state, State::training);
}

TEST_F(LiveRunTest, HidesRatesOfSilentPeer) {
  until(20);
  until(30, 3);
  for (const char* rate : {"step_s", "bytes_per_s", "waiting_share"}) {
    EXPECT_TRUE(state()["peers"][3][rate].is_null()) << rate;
    EXPECT_FALSE(state()["peers"][2][rate].is_null()) << rate;
  }
  for (const LiveEdge& edge : run_.edges(now())) EXPECT_EQ(edge.bytes_per_s == 0, edge.from == 3);
}

TEST_F(LiveRunTest, BlockedPeerSendsNothing) {
  until(20);
  for (StatusReport report = training_report(2, 19); seconds_ < 27; until(seconds_ + 1, 2)) {
    ++report.seconds, ++report.wait_s, ++report.waiting_s;
    run_.status_report(2, report, now());
  }
  EXPECT_EQ(run_.peers(now())[2].bytes_per_s, 0);
  EXPECT_EQ(run_.peers(now())[2].waiting_share, 1);
}

TEST_F(LiveRunTest, ExportsIncidentsAndCheckpointAge) {
  until(20);
  EXPECT_THAT(metrics_text(run_, now()), testing::HasSubstr("\ngossamer_checkpoint_age_seconds NaN\n"));
  run_.incident({Incident::Kind::failure, 3, "lost peer 3", 50, 5});
  run_.incident({Incident::Kind::checkpoint, 0, "saved", 80, 8});
  run_.incident({Incident::Kind::join, 3, "peer 3 joined", 90, 9});
  EXPECT_EQ(run_.events().size(), 2u);
  for (const char* line : {"checkpoint_age_seconds 12\n", "checkpoint_step 80\n", "{kind=\"failure\"} 1\n",
                           "{kind=\"join\"} 1\n", "{kind=\"stall\"} 0\n"})
    EXPECT_THAT(metrics_text(run_, now()), testing::HasSubstr(line));
}

TEST_F(LiveRunTest, UpdatesHostOnRejoin) {
  until(5);
  run_.event({Event::Kind::died, 1, "peer 1 is gone"});
  run_.event({Event::Kind::returned, 1, "peer 1 is back", "n5"});
  EXPECT_EQ(state()["peers"][1]["host"], "n5");
  EXPECT_EQ(Json::parse(run_json(run_))["hosts"], Json({"n1", "n5", "n2", "<b>"}));
  until(60, 1);
  EXPECT_EQ(state()["peers"][1]["state"], "joining") << "it reports nothing while it downloads the state";
  until(61);
  EXPECT_THAT(metrics_text(run_, now()),
              testing::HasSubstr("gossamer_peer_up{peer=\"1\",host=\"n5\",name=\"\"} 1"));
}

TEST_F(LiveRunTest, SumsBytesOverIncarnations) {
  until(20);
  const std::uint64_t before = run_.peers(now())[1].bytes_sent;
  run_.status_report(1, {.step = 200, .bytes_sent = 50, .seconds = 21}, now());
  EXPECT_EQ(run_.peers(now())[1].bytes_sent, before + 50);
}

// No reports arrive while the aggregator's training thread is busy.
TEST_F(LiveRunTest, BusyAggregatorDoesNotMarkPeersSilent) {
  until(20);
  seconds_ = 60;
  EXPECT_EQ(run_.peers(now())[3].state, State::training);
  EXPECT_NEAR(state()["behind_s"], 41, 1);
}

TEST_F(LiveRunTest, StallNamesBlockingPeer) {
  until(4);
  until(10, 1);
  for (PeerId peer : {0, 2, 3}) {
    StatusReport status_report = training_report(peer, seconds_);
    status_report.waiting_s = 6;
    status_report.waiting_for = {peer == 3 ? PeerId{0} : PeerId{1}};
    run_.status_report(peer, status_report, now());
  }
  EXPECT_THAT(run_.stalled(now()), testing::HasSubstr("peers 0 and 2 are waiting for peer 1 (n1)"));
  EXPECT_EQ(state()["peers"][3]["waiting_for"], Json({0}));
}

TEST_F(LiveRunTest, FailureStopsPeers) {
  until(10);
  run_.failed("peer 2 is gone", now());
  seconds_ = 100;
  EXPECT_EQ(run_.peers(now())[1].state, State::stopped);
  EXPECT_EQ(state()["end"], "peer 2 is gone");
  EXPECT_FALSE(state().contains("result"));
  EXPECT_NEAR(run_.seconds(now()), 10, 1.1) << "the elapsed time must stop too";
}

TEST_F(LiveRunTest, BoundsSampleCount) {
  for (std::uint64_t step = 1; step <= 100'000; ++step)
    run_.interval({.step = step, .loss = 1.0 / static_cast<double>(step), .consensus_distance = 1}, now());
  EXPECT_LE(run_.samples().size(), 1024u);
  EXPECT_GE(run_.samples().size(), 500u);
  EXPECT_EQ(run_.samples().back().step, 100'000);
  EXPECT_LT(charts_html(run_).size(), 100'000u);
}

TEST_F(LiveRunTest, DrawsTheMeanOfEveryLoggedNumber) {
  for (std::uint64_t step = 0; step < 10'000; ++step) {
    const auto value = static_cast<double>(step);
    run_.records({{.peer = 0, .step = step, .scalars = {{"averaged_test_loss", value}, {"norm", 1}}},
                  {.peer = 1, .step = step, .scalars = {{"averaged_test_loss", value + 2}}}});
  }
  const Line line = run_.logged().line("averaged_test_loss", XAxis::step);
  EXPECT_THAT(line.size(), testing::AllOf(testing::Ge(256u), testing::Le(LoggedCurves::kMaxPoints)));
  for (const Point& point : line) EXPECT_DOUBLE_EQ(point.y, point.x + 1);
  const std::string charts = charts_html(run_);
  EXPECT_LT(charts.find("<b>Validation loss</b>"), charts.find("<b>Training loss</b>"));
  EXPECT_THAT(charts, testing::HasSubstr("<b>norm</b>"));

  for (int name = 0; name < 1000; ++name) run_.records({{.scalars = {{std::to_string(name), 1}}}});
  EXPECT_EQ(run_.logged().names().size(), LoggedCurves::kMaxCurves);
}

// Names are untrusted input.
TEST_F(LiveRunTest, EscapesNames) {
  until(3);
  const Json run = Json::parse(run_json(run_));
  EXPECT_EQ(run["hosts"][3], "<b>") << "the page inserts it as text";
  EXPECT_THAT(run["name"].get<std::string>(), testing::StartsWith("a \"run\"\n"));
  const std::string metrics = metrics_text(run_, now());
  EXPECT_THAT(metrics, testing::HasSubstr("{run=\"a \\\"run\\\""));
  EXPECT_EQ(metrics.find("\nrun"), std::string::npos);
}

TEST_F(LiveRunTest, StartsWithUnknownValues) {
  const Json now = state();
  EXPECT_EQ(now["peers"][0]["state"], "unheard");
  EXPECT_TRUE(now["loss"].is_null());
  EXPECT_THAT(charts_html(run_), testing::HasSubstr("Training loss"));
}

TEST_F(LiveRunTest, DrawsTheGraphOnWhichThePeersMix) {
  const std::unique_ptr<Topology> star = std::move(*make_topology(family_spec("star", 4)));
  EXPECT_EQ(Json::parse(run_json(run_))["circle"], true);
  run_.set_graph(lay_out_graph(*star));
  const Json run = Json::parse(run_json(run_));
  EXPECT_EQ(run["circle"], false);
  EXPECT_EQ(run["places"][0][0], layout_peers(*star)[0].x);
}

}  // namespace
}  // namespace gossamer::live_run_test
