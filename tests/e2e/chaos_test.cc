// Runs 16 processes and kills or suspends one of them every few seconds. Each one rejoins later.
//
// GOSSAMER_CHAOS_SECONDS sets the duration (default 600). Steps are throttled, so two cores suffice. The last
// line of output summarizes the run.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <csignal>
#include <cstdlib>
#include <map>
#include <memory>
#include <random>
#include <sstream>
#include <thread>

#include "tests/e2e/command.h"
#include "tests/e2e/synthetic.h"

namespace gossamer::e2e::chaos_test {
namespace {

constexpr std::size_t kPeers = 16;
constexpr std::size_t kMaxAbsent = 4;
constexpr double kBatchSize = 32;     // the default
constexpr double kStepTime = 0.1;     // seconds
constexpr double kRoundTimeout = 10;  // seconds
// Seconds between suspensions. They are rarer than kills, because a suspended peer blocks a synchronous
// run until the heartbeat timeout (1 s), while a kill is detected immediately.
constexpr double kStopEvery = 30;

double duration() {
  const char* value = std::getenv("GOSSAMER_CHAOS_SECONDS");
  return value == nullptr ? 600 : std::atof(value);
}

std::size_t count(const std::string& text, const std::string& what) {
  std::size_t times = 0;
  for (std::size_t at = text.find(what); at != std::string::npos; at = text.find(what, at + 1)) ++times;
  return times;
}

struct Kind {
  const char* label;
  Args sets;
};
void PrintTo(const Kind& kind, std::ostream* out) { *out << kind.label; }

class Chaos : public testing::TestWithParam<Kind> {};

// A peer's progress, computed from its metrics records.
struct Progress {
  double steps = 0, seconds = 0, longest = 0;
  double relative_throughput() const { return steps * kStepTime / seconds; }
};

std::vector<double> join_times(const std::string& out, std::size_t peer) {
  std::vector<double> times;
  std::istringstream lines(contents(out + "/incidents.jsonl"));
  for (std::string line; std::getline(lines, line);)
    if (const Json incident = Json::parse(line); incident["kind"] == "join" && incident["peer"] == peer)
      times.push_back(incident["seconds"]);
  return times;
}

Progress progress_of(const std::vector<Json>& rows, const std::vector<double>& joins) {
  Progress all;
  for (std::size_t i = 1; i < rows.size(); ++i) {
    const double begin = rows[i - 1]["seconds"], end = rows[i]["seconds"], seconds = end - begin;
    EXPECT_GE(end, begin) << rows[i];
    // Skip the downtime. A new process counts its rounds from zero, and an evicted one joins again.
    if (rows[i]["round"].get<double>() < rows[i - 1]["round"].get<double>()) continue;
    if (std::ranges::any_of(joins, [&](double at) { return begin < at && at <= end; })) continue;
    // The step of an asynchronous job also depends on the absent peers.
    const Json& throughput = rows[i]["samples_per_s"];
    const double steps = throughput.is_number() ? throughput.get<double>() * seconds / kBatchSize : 0;
    all.steps += steps;
    all.seconds += seconds;
    all.longest = std::max(all.longest, seconds - steps * kStepTime);
  }
  return all;
}

TEST_P(Chaos, SurvivorsKeepThroughputAndLoss) {
  const Scratch scratch;
  write_two_classes(scratch, 16000, 100000);
  const auto steps = static_cast<int>(0.95 * duration() / kStepTime);
  const std::string file =
      scratch.file("run.yaml",
                   "algorithm: d-psgd\n"
                   "topology: {family: ring, peers: 16}\n"
                   "trainer:\n"
                   "  task: logistic\n"
                   "  data: {format: idx, images: train.images, labels: train.labels, test_images: "
                   "test.images, test_labels: test.labels}\n"
                   "  optimizer: {learning_rate: 0.5}\n"
                   "  schedule: {kind: cosine}\n"
                   "  steps: " +
                       std::to_string(steps) +
                       "\n"
                       "report: {interval_steps: 1, evaluate_every_epochs: 0}\n"
                       "timeouts: {heartbeat_interval: 300 ms, heartbeat: 1 s, join: 30 s}\n");
  const std::string out = scratch / "out";
  const auto args = [&](const std::string& directory, Args sets) {
    Args all = {"run", file, "--out", directory};
    sets.insert(sets.end(), GetParam().sets.begin(), GetParam().sets.end());
    for (const std::string& set : sets) {
      all.push_back("--set");
      all.push_back(set);
    }
    return all;
  };
  const ProcessResult baseline =
      gossamer(args(scratch / "baseline", {"transport={backend: tcp}", "report.interval_steps=0"}), scratch);
  ASSERT_EQ(baseline.code, 0) << baseline.err;
  const double undisturbed = summary(scratch / "baseline")["mean_model"]["loss"];

  Process run(args(out, {"membership={mode: elastic, restarts: 100000, restart_after: 1 s}",
                         "trainer.min_step_time=100 ms"}),
              scratch);
  ASSERT_TRUE(eventually(kTimeout, [&] {
    return names_in(out).size() > kPeers && !contents(out + "/peer-0.jsonl").empty();
  })) << run.err();

  std::mt19937 random(2026);
  const auto started = std::chrono::steady_clock::now();
  const auto elapsed = [&] {
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - started).count();
  };
  std::map<std::size_t, std::size_t> absent;  // rank -> number of joins before it failed
  std::map<std::size_t, pid_t> stopped;       // suspended peers
  std::map<std::size_t, double> wake_at;
  std::size_t kills = 0, first_kills = 0, stops = 0;
  double next = 2, next_stop = 10;
  const auto arrivals = [](const std::string& text, std::size_t peer) {
    return count(text, "[peer " + std::to_string(peer) + "] info    became a member");
  };
  while (elapsed() < 0.85 * duration()) {
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
    for (auto& [peer, at] : wake_at)
      if (elapsed() > at && stopped.contains(peer)) {
        EXPECT_EQ(::kill(stopped[peer], SIGCONT), 0);
        stopped.erase(peer);
      }
    if (elapsed() < next) continue;
    next = elapsed() + 2 + 2 * std::generate_canonical<double, 32>(random);
    const std::string text = run.err();
    std::erase_if(absent, [&](const auto& one) { return arrivals(text, one.first) > one.second; });
    const std::size_t victim = random() % kPeers;  // may be the metrics aggregator
    if (absent.size() >= kMaxAbsent || absent.contains(victim)) continue;
    const pid_t pid = peer_process(out, victim);
    if (pid == 0) continue;  // waiting to be restarted
    absent[victim] = arrivals(text, victim);
    if (elapsed() >= next_stop) {
      next_stop += kStopEvery;
      ++stops;
      stopped[victim] = pid;
      wake_at[victim] = elapsed() + 2.5;
      EXPECT_EQ(::kill(pid, SIGSTOP), 0);
    } else {
      ++kills;
      first_kills += victim == 0;
      EXPECT_EQ(::kill(pid, SIGKILL), 0);
    }
  }
  for (const auto& [peer, pid] : stopped) EXPECT_EQ(::kill(pid, SIGCONT), 0);

  const ProcessResult result = run.wait(from_seconds(duration() + 60));
  const double duration_s = elapsed();
  ASSERT_EQ(result.code, 0) << result.err;
  EXPECT_GT(kills, duration() / 8);
  EXPECT_EQ(result.err.find("replica mismatch"), std::string::npos) << result.err;
  EXPECT_EQ(result.err.find(" s (limit "), std::string::npos) << "a round timed out:\n" << result.err;
  const Json all = summary(out);
  EXPECT_GE(all["peers"].size(), kPeers - kMaxAbsent);
  Progress sum;
  double slowest = 1e9;
  for (std::size_t peer = 0; peer < kPeers; ++peer) {
    const Progress one = progress_of(rows(out, peer), join_times(out, peer));
    sum.steps += one.steps;
    sum.seconds += one.seconds;
    sum.longest = std::max(sum.longest, one.longest);
    slowest = std::min(slowest, one.relative_throughput());
  }
  EXPECT_LT(sum.longest, kRoundTimeout);
  EXPECT_GE(slowest, 0.9);
  const double loss = all["mean_model"]["loss"];
  EXPECT_NEAR(loss, undisturbed, 0.01 * undisturbed);
  std::cout << GetParam().label << ": " << steps << " steps in " << duration_s << " s; " << kills
            << " killed (" << first_kills << " times rank 0), " << stops << " stopped, "
            << count(result.err, "is gone: heartbeat timeout") << " evicted after a heartbeat timeout, "
            << count(result.err, "] info    became a member") << " rejoins; relative throughput "
            << 100 * sum.relative_throughput() << " % (slowest peer " << 100 * slowest << " %), longest wait "
            << sum.longest << " s; loss " << loss << ", undisturbed " << undisturbed << " ("
            << 100 * (loss / undisturbed - 1) << " %)\n";
}

INSTANTIATE_TEST_SUITE_P(, Chaos,
                         testing::Values(Kind{"d_psgd", {}},
                                         Kind{"choco_sgd",
                                              {"algorithm=choco-sgd", "compression={codec: qsgd, bits: 4}",
                                               "internal.verify_replicas"}},
                                         Kind{"ad_psgd", {"algorithm=ad-psgd"}}),
                         [](const auto& info) { return info.param.label; });

}  // namespace
}  // namespace gossamer::e2e::chaos_test
