#include "runtime/launcher/launch.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <functional>
#include <iterator>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "base/file_descriptor.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/launcher/stop_signals.h"

namespace gossamer::launch_test {
namespace {

// A library may have started threads that do not block the signals.
TEST(StopSignals, CatchesSignalDeliveredToOtherThread) {
  const auto run = [] {
    std::thread([] {
      for (;;) ::pause();
    }).detach();
    const StopSignals signals;
    for (int i = 0; i < 500 && !signals.stop(); ++i) {
      if (i == 0) ::kill(::getpid(), SIGTERM);
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
    ::_exit(signals.stop() ? 0 : 1);
  };
  EXPECT_EXIT(run(), testing::ExitedWithCode(0), "");
}

class Launch : public testing::Test {
 protected:
  void SetUp() override {
    std::string name = (std::filesystem::temp_directory_path() / "gossamer-launch-XXXXXX").string();
    ASSERT_NE(::mkdtemp(name.data()), nullptr);
    directory_ = name;
    lines_path_ = directory_ + "/lines";
    lines_ = FileDescriptor(::open(lines_path_.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600));
    ASSERT_TRUE(lines_);
  }
  void TearDown() override { std::filesystem::remove_all(directory_); }

  // One shell script per child.
  LaunchOptions shells(std::vector<std::string> scripts) const {
    LaunchOptions options;
    options.executable = "/bin/sh";
    for (std::string& script : scripts) options.arguments.push_back({"-c", std::move(script)});
    options.environment = {"PATH=/usr/bin:/bin", "TEST_DIR=" + directory_};
    options.error_descriptor = lines_.number();
    options.stop_timeout = std::chrono::seconds(5);
    return options;
  }

  LaunchReport run(std::vector<std::string> scripts, Duration stop_timeout = std::chrono::seconds(5)) const {
    LaunchOptions options = shells(std::move(scripts));
    options.stop_timeout = stop_timeout;
    auto report = launch(options, clock_);
    EXPECT_TRUE(report) << report.error().message;
    return report.value_or(LaunchReport{});
  }

  // Each start of child n appends a line to the file "starts-n".
  LaunchReport run_elastic(std::vector<std::string> scripts, std::uint32_t restarts,
                           Duration restart_after = std::chrono::milliseconds(20)) const {
    for (std::size_t i = 0; i < scripts.size(); ++i)
      scripts[i] = "echo start >> $TEST_DIR/starts-" + std::to_string(i) + "; " + scripts[i];
    LaunchOptions options = shells(std::move(scripts));
    options.elastic = true;
    options.restarts = restarts;
    options.restart_after = restart_after;
    auto report = launch(options, clock_);
    EXPECT_TRUE(report) << report.error().message;
    return report.value_or(LaunchReport{});
  }
  int starts(std::size_t child) const {
    std::ifstream file(directory_ + "/starts-" + std::to_string(child));
    return static_cast<int>(std::count(std::istreambuf_iterator<char>(file), {}, '\n'));
  }

  // Returns a shell command that does what report_to_launcher() does.
  std::string reports(PeerState state, std::uint32_t child) const {
    const PeerReport report{.state = state, .child = child};
    const std::string path = directory_ + "/report-" + std::to_string(child);
    std::ofstream(path) << pack(report);
    return "cat " + path + " > ${GOSSAMER_LAUNCHER%% *}; ";
  }

  std::string lines() const {
    std::ifstream file(lines_path_);
    return {std::istreambuf_iterator<char>(file), {}};
  }

  bool eventually(const std::function<bool()>& condition) const {
    for (int i = 0; i < 6000; ++i) {
      if (condition()) return true;
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
    return false;
  }

  // Returns the number that a script wrote to `file`, followed by " .", or -1 if it is not there yet.
  int number(const std::string& file) const {
    std::ifstream stream(directory_ + "/" + file);
    int value = -1;
    std::string end;
    return stream >> value >> end && end == "." ? value : -1;
  }

  // Zombies count as exited.
  static bool is_running(int pid) {
    std::ifstream stat("/proc/" + std::to_string(pid) + "/stat");
    std::string text((std::istreambuf_iterator<char>(stat)), {});
    const auto name_end = text.rfind(')');
    return name_end != std::string::npos && name_end + 2 < text.size() && text[name_end + 2] != 'Z';
  }

  SteadyClock clock_;
  ManualClock frozen_clock_;  // for stops that must not depend on a timeout
  std::string directory_, lines_path_;
  FileDescriptor lines_;
};

TEST_F(Launch, SucceedsIfAllChildrenSucceed) {
  const auto report = run({"exit 0", "exit 0", "exit 0"});
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(report.message, "");
  EXPECT_FALSE(report.failed);
  EXPECT_EQ(report.statuses.size(), 3u);
}

TEST_F(Launch, ReportsFailureAndStopsOthers) {
  const auto report =
      launch(shells({"exec sleep 30", "echo no such data >&2; exit 3", "exec sleep 30"}), frozen_clock_)
          .value();
  ASSERT_TRUE(report.failed);
  EXPECT_EQ(*report.failed, 1u);
  EXPECT_EQ(report.exit_code, 3);
  EXPECT_EQ(report.message,
            "peer 1 exited with code 3: an input is missing or corrupt; last output: no such data");
  EXPECT_EQ(report.statuses[0].signal, SIGTERM);
  EXPECT_EQ(report.statuses[2].signal, SIGTERM);
}

TEST_F(Launch, ReportsTerminatingSignal) {
  const auto report = run({"exec sleep 30", "kill -9 $$"});
  EXPECT_EQ(report.exit_code, 5);
  EXPECT_EQ(report.message, "peer 1 was killed by signal 9 (Killed)");
  EXPECT_FALSE(report.statuses[1].killed) << "the launcher did not send the signal";
}

TEST_F(Launch, PrefersRootCauseOverSecondaryFailure) {
  const auto report = run({"while [ ! -s $TEST_DIR/ready ]; do sleep 0.02; done; exit 5",
                           "trap 'exit 10' TERM; echo 1 . > $TEST_DIR/ready; while :; do sleep 0.05; done"});
  ASSERT_TRUE(report.failed);
  EXPECT_EQ(*report.failed, 1u);
  EXPECT_EQ(report.exit_code, 10);
}

// Stopping the aborting peer while it notifies the others would change its exit code.
TEST_F(Launch, WaitsForAbortingPeer) {
  const auto report =
      launch(shells({"trap 'exit 130' TERM; sleep 0.3 & wait; exit 2", "exit 11", "exec sleep 30"}),
             frozen_clock_)
          .value();
  EXPECT_EQ(report.statuses[2].signal, SIGTERM);
  ASSERT_TRUE(report.failed);
  EXPECT_EQ(*report.failed, 0u) << report.message;
  EXPECT_EQ(report.exit_code, 2);
}

TEST_F(Launch, WaitsForFailingUserProgram) {
  LaunchOptions options = shells({"echo peer 1 is gone >&2; exit 5",
                                  "while ! grep -q gone $TEST_DIR/lines; do sleep 0.02; done; sleep 0.3; "
                                  "echo 'ValueError: x' >&2; exit 1",
                                  "exec sleep 30"});
  options.user_program = true;
  const auto report = launch(options, frozen_clock_);
  ASSERT_TRUE(report);
  EXPECT_EQ(report->statuses[2].signal, SIGTERM);
  EXPECT_EQ(report->exit_code, 1);
  EXPECT_EQ(report->message, "peer 1 exited with code 1; last output: ValueError: x");
}

TEST_F(Launch, PrefersUserErrorOverSecondaryFailure) {
  LaunchOptions options =
      shells({"while [ ! -s $TEST_DIR/ready ]; do sleep 0.02; done; exit 5",
              "trap 'exit 1' TERM; echo 1 . > $TEST_DIR/ready; while :; do sleep 0.05; done"});
  options.user_program = true;
  const auto report = launch(options, clock_);
  ASSERT_TRUE(report);
  EXPECT_EQ(report->message, "peer 1 exited with code 1");
}

TEST_F(Launch, KillsChildAfterStopTimeout) {
  const Time begin = clock_.now();
  const auto report = run({"trap '' TERM; echo 1 . > $TEST_DIR/ready; while :; do sleep 0.05; done",
                           "while [ ! -s $TEST_DIR/ready ]; do sleep 0.02; done; exit 2"},
                          std::chrono::milliseconds(300));
  EXPECT_GE(seconds(clock_.now() - begin), 0.3);
  EXPECT_TRUE(report.statuses[0].killed);
  EXPECT_EQ(report.exit_code, 2);
  EXPECT_NE(report.message.find("1 of 2 peers did not stop within 0.3 s and were killed"), std::string::npos)
      << report.message;
}

TEST_F(Launch, PrefixesLinesOnce) {
  const auto report =
      run({"exit 0", "echo plain >&2; echo '12:00:00.000 [peer 1] info named' >&2; printf unended >&2",
           "echo from standard output"});
  EXPECT_EQ(report.exit_code, 0);
  const std::string text = lines();
  EXPECT_NE(text.find("[peer 1] plain\n"), std::string::npos) << text;
  EXPECT_NE(text.find("12:00:00.000 [peer 1] info named\n"), std::string::npos) << text;
  EXPECT_EQ(text.find("[peer 1] 12:00"), std::string::npos) << text;
  EXPECT_NE(text.find("[peer 1] unended\n"), std::string::npos) << text;
  EXPECT_NE(text.find("[peer 2] from standard output\n"), std::string::npos) << text;
}

TEST_F(Launch, ForwardsAllOutput) {
  const auto report = run({"i=0; while [ $i -lt 5000 ]; do echo line $i; i=$((i+1)); done >&2"});
  EXPECT_EQ(report.exit_code, 0);
  const std::string text = lines();
  EXPECT_EQ(std::count(text.begin(), text.end(), '\n'), 5000);
  EXPECT_NE(text.find("[peer 0] line 4999\n"), std::string::npos);
  EXPECT_EQ(report.statuses[0].last_line, "line 4999");
}

TEST_F(Launch, IsolatesEnvironmentAndStdin) {
  const auto report = run({"[ -z \"$HOME\" ] && [ -n \"$TEST_DIR\" ] && ! read line"});
  EXPECT_EQ(report.exit_code, 0);
}

TEST_F(Launch, ReportsMissingExecutable) {
  LaunchOptions options = shells({"exit 0"});
  options.executable = directory_ + "/missing";
  const auto report = launch(options, clock_);
  ASSERT_FALSE(report);
  EXPECT_EQ(report.error().code, Errc::not_found);
  EXPECT_EQ(report.error().message,
            "cannot start peer 0 from " + directory_ + "/missing: no such file or directory; check the path");
}

TEST_F(Launch, KillsOrphanedDescendants) {
  const auto report = run({"sleep 60 & echo $! . > $TEST_DIR/rest; exit 0"});
  EXPECT_EQ(report.exit_code, 0);
  ASSERT_GT(number("rest"), 0);
  EXPECT_TRUE(eventually([&] { return !is_running(number("rest")); }));
}

// Returns shell code that waits until `file` has at least `lines` lines.
std::string until(const std::string& file, int lines) {
  return "while [ \"$(cat $TEST_DIR/" + file + " 2>/dev/null | wc -l)\" -lt " + std::to_string(lines) +
         " ]; do sleep 0.02; done; ";
}

TEST_F(Launch, ElasticRunRespectsRestartLimit) {
  const Time begin = clock_.now();
  const auto report = run_elastic({until("starts-1", 3) + "sleep 0.2; exit 0", "echo out of luck >&2; exit 4",
                                   until("starts-1", 3) + "sleep 0.2; exit 0"},
                                  2, std::chrono::milliseconds(150));
  EXPECT_GE(seconds(clock_.now() - begin), 0.3) << "twice restart_after";
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_FALSE(report.failed);
  EXPECT_EQ(starts(0), 1);
  EXPECT_EQ(starts(1), 3);
  EXPECT_EQ(starts(2), 1) << "a successful child is not restarted";
  EXPECT_EQ(report.statuses[1].restarts, 2u);
  EXPECT_EQ(report.statuses[1].code, 4);
  EXPECT_EQ(report.message,
            "peer 1 exited with code 4: operating system error (disk, permissions, limits); last output: out "
            "of luck (restarted 2 times)");
  const std::string text = lines();
  for (const char* line : {"gossamer: peer 1 exited with code 4: operating system error (disk, permissions, "
                           "limits); restarting it in 0.15 s (attempt 1 of 2)\n",
                           "(attempt 2 of 2)\n", "not restarting it (membership.restarts: 2)\n"})
    EXPECT_NE(text.find(line), std::string::npos) << line << " is not in\n" << text;
}

TEST_F(Launch, SucceedsAfterRestart) {
  const auto report = run_elastic(
      {until("starts-1", 2) + "exit 0", "[ $(wc -l < $TEST_DIR/starts-1) -ge 2 ] || kill -9 $$"}, 5);
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(report.message, "");
  EXPECT_EQ(report.statuses[1].restarts, 1u);
  EXPECT_TRUE(report.statuses[1].succeeded());
  EXPECT_EQ(starts(1), 2);
}

TEST_F(Launch, StopThatAllRequestIsFinal) {
  for (const int code : {130, 143}) {
    for (const char* file : {"/starts-0", "/starts-1"}) std::filesystem::remove(directory_ + file);
    // The first child is restarted while the second is still saving, and then finds no run.
    const std::string stops = "exit " + std::to_string(code);
    const auto report =
        run_elastic({"[ $(wc -l < $TEST_DIR/starts-0) -ge 2 ] || " + stops + "; exec sleep 600",
                     until("starts-0", 2) + stops},
                    5);
    EXPECT_EQ(report.exit_code, code) << report.message;
    EXPECT_EQ(starts(0), 2);
    EXPECT_EQ(starts(1), 1);
  }
}

TEST_F(Launch, StoppedPeerIsRestartedWhileAReplacementTrains) {
  const auto report =
      run_elastic({"[ $(wc -l < $TEST_DIR/starts-0) -ge 2 ] || exit 130; " + reports(PeerState::member, 0) +
                       "echo yes >> $TEST_DIR/member; " + until("starts-1", 2) + "exit 0",
                   until("member", 1) + "[ $(wc -l < $TEST_DIR/starts-1) -ge 2 ] || exit 130"},
                  5);
  EXPECT_EQ(report.exit_code, 0) << report.message;
  EXPECT_EQ(starts(1), 2);
}

TEST_F(Launch, RestartsRank0) {
  const auto report = run_elastic(
      {"[ $(wc -l < $TEST_DIR/starts-0) -ge 2 ] || kill -9 $$", until("starts-0", 2) + "exit 0"}, 5);
  EXPECT_FALSE(report.failed);
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(starts(0), 2);
  EXPECT_EQ(starts(1), 1);
}

TEST_F(Launch, ForcesOnlyTheFirstStart) {
  LaunchOptions options = shells({"[ $GOSSAMER_MEMBERSHIP_FORCE_RESTART = false ] || kill -9 $$"});
  options.environment.emplace_back("GOSSAMER_MEMBERSHIP_FORCE_RESTART=true");
  options.elastic = true;
  options.restarts = 5;
  options.restart_after = {};
  const LaunchReport report = launch(options, clock_).value();
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(report.statuses[0].restarts, 1u);
}

TEST_F(Launch, FatalExitCodeStopsElasticRun) {
  for (const int code : {2, 3, 5, 7, 9, 10}) {
    const auto report = run_elastic(
        {"exec sleep 30", until("starts-0", 1) + "echo too few >&2; exit " + std::to_string(code)}, 5);
    ASSERT_TRUE(report.failed) << code;
    EXPECT_EQ(*report.failed, 1u) << code;
    EXPECT_EQ(report.exit_code, code);
    EXPECT_NE(report.message.find("last output: too few"), std::string::npos) << report.message;
    EXPECT_EQ(report.statuses[0].signal, SIGTERM);
    EXPECT_EQ(starts(1), 1) << code;
    std::filesystem::remove(directory_ + "/starts-0");
    std::filesystem::remove(directory_ + "/starts-1");
  }
}

TEST_F(Launch, ElasticRunFailsWithoutSurvivors) {
  const auto report = run_elastic({"kill -9 $$", "exit 4"}, 1);
  ASSERT_TRUE(report.failed);
  EXPECT_EQ(*report.failed, 0u);
  EXPECT_EQ(report.exit_code, 5);
  EXPECT_EQ(starts(0), 2);
  EXPECT_EQ(starts(1), 2);
}

TEST_F(Launch, SuccessCancelsRestartsAndStopsRemainingChildren) {
  const Time begin = clock_.now();
  // Child 1 has a pending restart, and child 2 never exits by itself.
  const auto report = run_elastic(
      {until("starts-1", 1) + until("starts-2", 1) + "sleep 0.3; exit 0", "exit 4", "exec sleep 30"}, 5,
      std::chrono::hours(1));
  EXPECT_GE(seconds(clock_.now() - begin), 2);
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(starts(1), 1);
  EXPECT_EQ(report.statuses[2].signal, SIGTERM);
}

TEST_F(Launch, FixedRunDoesNotRestart) {
  LaunchOptions options = shells({"exec sleep 30", "echo start >> $TEST_DIR/starts-1; exit 4"});
  options.restarts = 5;  // ignored without `elastic`
  const auto report = launch(options, clock_);
  ASSERT_TRUE(report);
  EXPECT_EQ(report->exit_code, 4);
  EXPECT_EQ(starts(1), 1);
}

// Runs the launcher in a child process, so that tests can signal it.
class LaunchProcess : public Launch {
 protected:
  void TearDown() override {
    if (launcher_ > 0) ::kill(launcher_, SIGKILL);
    Launch::TearDown();
  }
  void start(std::vector<std::string> scripts, Duration stop_timeout,
             std::optional<Duration> restart_after = {}) {
    launcher_ = ::fork();
    ASSERT_GE(launcher_, 0);
    if (launcher_ == 0) {
      LaunchOptions options = shells(std::move(scripts));
      options.stop_timeout = stop_timeout;
      options.elastic = restart_after.has_value();
      options.restarts = 5;
      options.restart_after = restart_after.value_or(Duration::zero());
      const auto report = launch(options, clock_);
      ::_exit(report ? report->exit_code : 99);
    }
  }
  int end() {
    int status = 0;
    if (::waitpid(std::exchange(launcher_, -1), &status, 0) < 0) return -1;
    return WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
  }

  pid_t launcher_ = -1;
};

TEST_F(Launch, SendsRequestHeartbeatAndSignalToHost) {
  LaunchOptions options = shells(
      {"read request; echo $request > $TEST_DIR/request; head -c 2 | od -An -tu1 > $TEST_DIR/bytes; exit 130",
       "until [ -s $TEST_DIR/request ]; do sleep 0.02; done; sleep 0.2; echo connection closed >&2; exit "
       "255"});
  options.hosts = {{"n1", "do this\n"}, {"n2", "\n"}};
  const auto report = launch(options, clock_);
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_EQ(report->exit_code, 5);
  EXPECT_EQ(report->message, "lost the connection to n2; last output: connection closed");
  EXPECT_EQ(lines(), "[n2] connection closed\n");
  std::ifstream request(directory_ + "/request"), bytes(directory_ + "/bytes");
  std::string text;
  EXPECT_TRUE(std::getline(request, text) && text == "do this") << text;
  int alive = -1, signal = -1;
  EXPECT_TRUE(bytes >> alive >> signal && alive == 0 && signal == SIGTERM) << alive << " " << signal;
}

TEST_F(Launch, KeepsPythonLineBufferedOnTerminal) {
  const FileDescriptor terminal(::posix_openpt(O_RDWR | O_NOCTTY)), before(::dup(STDOUT_FILENO));
  ASSERT_TRUE(terminal && before);
  const std::string script = "echo unbuffered: $PYTHONUNBUFFERED. >&2";
  LaunchOptions options = shells({script, script});
  options.user_program = true;
  ::dup2(terminal.number(), STDOUT_FILENO);
  const auto report = launch(options, clock_);
  ::dup2(before.number(), STDOUT_FILENO);
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_NE(lines().find("[peer 0] unbuffered: .\n"), std::string::npos) << lines();
  EXPECT_NE(lines().find("[peer 1] unbuffered: 1.\n"), std::string::npos) << lines();
}

TEST_F(Launch, ForwardsRemoteFailureReport) {
  const std::string last = "printf '\\036peer 5 was killed by signal 9 (Killed)\\n' >&2; exit 137";
  LaunchOptions options = shells({"sleep 0.2; exit 5", "echo '[peer 5] a line' >&2; " + last});
  options.hosts = {{"n1", ""}, {"n2", ""}};
  const auto report = launch(options, clock_);
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_EQ(report->exit_code, 5);
  EXPECT_EQ(report->message, "peer 5 was killed by signal 9 (Killed)");
  EXPECT_EQ(lines(), "[peer 5] a line\n");
}

TEST_F(Launch, SurvivesSignallingHostThatClosedItsInput) {
  // The failure of n1 makes the launcher write a stop request to n2, which no longer reads.
  LaunchOptions options = shells({"until [ -e $TEST_DIR/closed ]; do sleep 0.02; done; exit 7",
                                  "exec <&-; touch $TEST_DIR/closed; exec sleep 60"});
  options.hosts = {{"n1", ""}, {"n2", ""}};
  options.stop_timeout = std::chrono::milliseconds(1);
  const auto report = launch(options, clock_);
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_EQ(report->exit_code, 7);
  EXPECT_EQ(report->failed, 0U);
}

TEST_F(Launch, StopsPeersWhenMainLauncherDisconnects) {
  int ends[2];
  ASSERT_EQ(::pipe2(ends, O_CLOEXEC), 0);
  const FileDescriptor read_end(ends[0]);
  FileDescriptor write_end(ends[1]);
  LaunchOptions options =
      shells({"trap 'echo $GOSSAMER_RANK . > $TEST_DIR/asked; exit 0' TERM; echo 1 . > $TEST_DIR/a; "
              "while :; do sleep 0.02; done"});
  options.parent_fd = read_end.number();
  options.ranks = {6};
  std::thread disconnect([&] {
    EXPECT_TRUE(eventually([&] { return number("a") > 0; }));
    write_end.close();
  });
  const auto report = launch(options, clock_);
  disconnect.join();
  ASSERT_TRUE(report) << report.error().message;
  EXPECT_EQ(report->exit_code, 143);
  EXPECT_EQ(number("asked"), 6) << "its rank";
}

TEST_F(LaunchProcess, ChildrenDieWithLauncher) {
  start({"echo $$ . > $TEST_DIR/a; exec sleep 60",
         "trap '' TERM INT HUP; echo $$ . > $TEST_DIR/b; while :; do sleep 0.1; done"},
        std::chrono::seconds(5));
  ASSERT_TRUE(eventually([&] { return number("a") > 0 && number("b") > 0; }));
  const int a = number("a"), b = number("b");
  EXPECT_TRUE(is_running(a));
  EXPECT_TRUE(is_running(b));
  ::kill(launcher_, SIGKILL);
  EXPECT_EQ(end(), -SIGKILL);
  EXPECT_TRUE(eventually([&] { return !is_running(a) && !is_running(b); })) << "a child survived";
}

TEST_F(LaunchProcess, CtrlCStopsChildrenGracefully) {
  start({"trap 'echo 1 . > $TEST_DIR/asked; exit 130' TERM; echo $$ . > $TEST_DIR/a; while :; do sleep 0.02; "
         "done"},
        std::chrono::seconds(5));
  ASSERT_TRUE(eventually([&] { return number("a") > 0; }));
  ::kill(launcher_, SIGINT);
  EXPECT_EQ(end(), 130);
  EXPECT_EQ(number("asked"), 1);
}

TEST_F(LaunchProcess, SecondSignalKillsChildren) {
  start({"trap '' TERM; echo $$ . > $TEST_DIR/a; while :; do sleep 0.02; done"}, std::chrono::minutes(1));
  ASSERT_TRUE(eventually([&] { return number("a") > 0; }));
  const int child = number("a");
  ::kill(launcher_, SIGTERM);
  std::this_thread::sleep_for(std::chrono::milliseconds(200));
  EXPECT_TRUE(is_running(child)) << "the first signal must not kill";
  ::kill(launcher_, SIGINT);
  EXPECT_EQ(end(), 143);
  EXPECT_FALSE(is_running(child));
}

TEST_F(LaunchProcess, CtrlCCancelsPendingRestart) {
  start({"echo $$ . > $TEST_DIR/a; exec sleep 60", "echo start >> $TEST_DIR/starts-1; exit 4"},
        std::chrono::seconds(5), std::chrono::hours(1));
  ASSERT_TRUE(eventually([&] {
    return number("a") > 0 && lines().find("restarting it in 3600 s") != std::string::npos;
  })) << lines();
  ::kill(launcher_, SIGINT);
  EXPECT_EQ(end(), 143);
  EXPECT_EQ(starts(1), 1);
}

TEST_F(Launch, ElasticRunToleratesLostPeersButNotProgramErrors) {
  const std::vector<std::pair<std::string, int>> endings = {
      {"exit 1", 1},   {"exit 42", 42}, {"kill -SEGV $$", 5}, {"exit 134", 134}, {"kill -KILL $$", 0},
      {"exit 137", 0}, {"exit 130", 0}, {"kill -TERM $$", 0}, {"exit 6", 0}};
  for (const auto& [ending, code] : endings)
    for (const bool fails_last : {false, true}) {
      // A process that has been reaped no longer accepts signals.
      const std::string first = "echo $$ > $TEST_DIR/first; ",
                        last =
                            until("first", 1) + "while kill -0 $(cat $TEST_DIR/first); do sleep 0.01; done; ";
      LaunchOptions options =
          shells({(fails_last ? first : last) + "exit 0", (fails_last ? last : first) + ending});
      options.elastic = options.user_program = true;
      const LaunchReport report = launch(options, clock_).value();
      EXPECT_EQ(report.exit_code, code) << ending << ": " << report.message;
      EXPECT_TRUE(report.statuses[0].succeeded()) << ending;
      std::filesystem::remove(directory_ + "/first");
    }
}

TEST_F(Launch, RestartRepairsProgramError) {
  LaunchOptions options = shells({until("starts", 2) + "exit 0",
                                  "echo start >> $TEST_DIR/starts; [ $(wc -l < $TEST_DIR/starts) -ge 2 ]"});
  options.elastic = options.user_program = true;
  options.restarts = 1;
  options.restart_after = {};
  EXPECT_EQ(launch(options, clock_).value().exit_code, 0);
}

TEST_F(Launch, ReplacementThatFailsOrMissesTheRunRepairsNothing) {
  for (const std::string& ending :
       std::vector<std::string>{"exit 5", "exit 6", "kill -9 $$", reports(PeerState::missed_run, 1)}) {
    std::filesystem::remove(directory_ + "/starts");
    LaunchOptions options = shells(
        {until("starts", 2) + "exit 0",
         "echo start >> $TEST_DIR/starts; [ $(wc -l < $TEST_DIR/starts) -ge 2 ] || exit 1; " + ending});
    options.elastic = options.user_program = true;
    options.restarts = 1;
    options.restart_after = {};
    EXPECT_EQ(launch(options, clock_).value().exit_code, 1) << ending;
  }
}

TEST_F(Launch, FinishedJobDoesNotWaitForDryRun) {
  LaunchOptions options = shells({"exit 0", "trap '' TERM; " + reports(PeerState::dry_run, 1) + "sleep 60"});
  options.elastic = options.user_program = true;
  options.stop_timeout = std::chrono::hours(1);
  const LaunchReport report = launch(options, clock_).value();
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_EQ(report.message, "peer 1 was stopped before it had joined the run (restarted 0 times)");
}

TEST_F(Launch, KilledPeerFailsAStopOnlyIfItHadSomethingToSave) {
  for (const auto& [state, code] :
       {std::pair(PeerState::saved, 130), {PeerState::dry_run, 143}, {PeerState::joining, 5}}) {
    const auto script = "trap '' TERM; " + reports(state, 0) + "kill $PPID; sleep 60";
    EXPECT_EQ(run({script}, std::chrono::milliseconds(10)).exit_code, code);
  }
}

TEST_F(Launch, SignalFailsAJobOnlyIfItsRunIsIncomplete) {
  for (const auto& [state, code] : {std::pair(PeerState::completed, 0), {PeerState::exporting, 143}}) {
    const auto script =
        "trap 'exit 0' TERM; " + reports(state, 0) + "kill $PPID; while :; do sleep 0.02; done";
    EXPECT_EQ(run({script}, std::chrono::minutes(1)).exit_code, code);
  }
}

TEST_F(Launch, KilledProgramFailsTheJobOnlyInItsOwnCode) {
  for (const auto& [state, code] : {std::pair(PeerState::exporting, 0), {PeerState::left, 5}}) {
    LaunchOptions options = shells(
        {reports(PeerState::exporting, 0) + "exit 0", "sleep 0.2; " + reports(state, 1) + "kill -9 $$"});
    options.user_program = true;
    EXPECT_EQ(launch(options, clock_).value().exit_code, code);
  }
}

TEST_F(Launch, SiteReportsCheckpointDespiteTheExitCodeOfAWrapper) {
  LaunchOptions options = shells({reports(PeerState::saved, 0) + "exit 1"});
  options.whole_machine = options.user_program = true;
  const LaunchReport report = launch(options, clock_).value();
  EXPECT_EQ(report.exit_code, 130);
  EXPECT_NE(report.message.find("the checkpoint is saved"), std::string::npos);
}

TEST_F(Launch, ElasticUserProgramOutlivesFirstSuccess) {
  LaunchOptions options = shells({"exit 0", "sleep 0.2"});
  options.elastic = options.user_program = true;
  options.stop_timeout = std::chrono::milliseconds(1);
  const LaunchReport report = launch(options, clock_).value();
  EXPECT_EQ(report.exit_code, 0);
  EXPECT_TRUE(report.statuses[1].succeeded()) << report.message;
}

}  // namespace
}  // namespace gossamer::launch_test
