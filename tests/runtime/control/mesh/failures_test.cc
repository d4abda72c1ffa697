// Tests how the rendezvous handles peers that fail before they join.
#include <regex>

#include "tests/runtime/control/fixture.h"

namespace gossamer::failures_test {
namespace {

std::string error_of(const Result<Roster>& result) { return result ? "no error" : result.error().message; }

// One of three ranks declines. With `late`, rank 1 joins only after the coordinator knows of the failure.
class Failures : public testing::TestWithParam<PeerId> {
 protected:
  std::vector<Result<Roster>> run(PeerId failing, const std::function<void(ControlOptions&)>& adjust = {},
                                  bool late = false) {
    TestLog log;
    std::vector<std::unique_ptr<Control>> controls;
    for (PeerId rank = 0; rank < 3; ++rank) {
      ControlOptions options = test_options(3, rank, rank == 0 ? "" : controls[0]->address());
      options.join_timeout = kNever;
      if (rank == failing) options.run_hash = 0;
      if (adjust) adjust(options);
      auto control = Control::start(options, log);
      EXPECT_TRUE(control) << control.error().message;
      controls.push_back(std::move(*control));
    }
    std::vector<Result<Roster>> results(3, Roster{});
    in_parallel(3, [&](std::size_t i) {
      if (i == failing) return controls[i]->decline("no space\x1b left");
      if (late && i == 1) log.wait_for(failing == 0 ? "rendezvous for" : "failed before it joined");
      results[i] = controls[i]->join("");
      controls[i].reset();  // simulates process exit
    });
    return results;
  }
};

TEST_P(Failures, PropagateWithoutTimeout) {
  for (const bool late : {false, true}) {
    const auto results = run(GetParam(), {}, late);
    for (PeerId rank = 0; rank < 3; ++rank) {
      if (rank == GetParam()) continue;
      ASSERT_FALSE(results[rank]);
      EXPECT_EQ(results[rank].error().code, Errc::aborted);
      const std::string text = error_of(results[rank]);
      EXPECT_EQ(text.find("peer " + std::to_string(GetParam()) + " (host "), 0u) << text;
      EXPECT_TRUE(text.ends_with(") failed before it joined: no space\\x1b left")) << text;
    }
  }
}

INSTANTIATE_TEST_SUITE_P(, Failures, testing::Values(0, 2), testing::PrintToStringParamName());

TEST_F(Failures, ElasticRunWaitsForReplacement) {
  const auto results = run(2, [](ControlOptions& options) {
    options.elastic = true;
    options.join_timeout = 1500ms;
  });
  for (PeerId rank = 0; rank < 2; ++rank) {
    ASSERT_FALSE(results[rank]);
    EXPECT_EQ(results[rank].error().code, Errc::timed_out);
    const std::string text = error_of(results[rank]);
    EXPECT_NE(text.find("failed before it joined: no space"), std::string::npos) << text;
    EXPECT_EQ(text.find("missing"), std::string::npos) << text;
  }
}

// One rank has different settings, which must fail the whole job. A mismatched process from another job is
// rejected without affecting this one.
TEST(ConfigMismatch, WithinOneJobFailsAllPeers) {
  // Compiling a pattern fills a cache of libstdc++ without a lock, so the threads must not do it.
  const std::regex expected(
      "^peer [12] \\(host .*\\) is incompatible with the run: steps is 2[01] on the joining");
  for (const PeerId different : {2, 0}) {
    TestLog log;
    std::vector<std::unique_ptr<Control>> controls;
    const auto options = [&](PeerId rank) {
      ControlOptions all = test_options(3, rank, rank == 0 ? "" : controls[0]->address());
      all.join_timeout = kNever;
      all.launch = "Slurm 7.0";
      if (rank == different) all.run_hash = 1, all.config_fields[0].value = "21";
      return all;
    };
    for (PeerId rank = 0; rank < 3; ++rank) controls.push_back(*Control::start(options(rank), log));
    in_parallel(3, [&](std::size_t i) {
      if (i == 1) {
        ControlOptions stray = options(1);
        stray.launch = "Slurm 8.0";
        stray.run_hash = 2;
        EXPECT_FALSE((*Control::start(stray, log))->join(""));
      }
      if (i == 2) log.wait_for("rejected peer 1");
      const auto roster = controls[i]->join("");
      controls[i].reset();
      ASSERT_FALSE(roster);
      EXPECT_EQ(roster.error().code, Errc::version) << roster.error().message;
      EXPECT_TRUE(std::regex_search(roster.error().message, expected)) << roster.error().message;
    });
  }
}

// A duplicate rank or a process from another run connects by mistake and reports a failure.
TEST(StrayFailure, DoesNotAbortRendezvous) {
  TestLog log;
  std::vector<std::unique_ptr<Control>> controls;
  for (PeerId rank = 0; rank < 3; ++rank) {
    auto control = Control::start(test_options(3, rank, rank == 0 ? "" : controls[0]->address()), log);
    ASSERT_TRUE(control) << control.error().message;
    controls.push_back(std::move(*control));
  }
  std::vector<Result<Roster>> results(3, fail(Errc::internal, "not joined"));
  in_parallel(3, [&](std::size_t i) {
    if (i == 2) {
      log.wait_for("joined from");
      for (const std::function<void(ControlOptions&)>& adjust :
           {std::function([](ControlOptions&) {}),
            std::function([](ControlOptions& o) { o.run_hash = 0x77; }),
            std::function([](ControlOptions& o) { o.peers = 4; })}) {
        ControlOptions options = test_options(3, 1, controls[0]->address());
        options.run_hash = 0;
        adjust(options);
        auto stray = Control::start(options, log);
        ASSERT_TRUE(stray) << stray.error().message;
        (*stray)->decline("another one");
      }
    }
    results[i] = controls[i]->join("");
  });
  for (const auto& roster : results) EXPECT_TRUE(roster) << error_of(roster);
}

}  // namespace
}  // namespace gossamer::failures_test
