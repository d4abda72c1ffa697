#include "runtime/monitoring/report/progress_display.h"

#include <unistd.h>

#include <utility>

#include "base/thread.h"
#include "runtime/config/launch_info.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/metrics/wording.h"

namespace gossamer {

ProgressDisplay::ProgressDisplay(StatusLine line)
    : line_(std::move(line)), thread_(start_background_thread([this] { run(); })) {}

ProgressDisplay::~ProgressDisplay() {
  stop();
  line_.clear();
}

void ProgressDisplay::set(std::optional<Status> status) {
  const std::lock_guard lock(mutex_);
  status_ = std::move(status);
  set_at_ = SteadyClock().now();
}

void ProgressDisplay::finish(const Status& status) {
  stop();
  line_.finish(status);
}

void ProgressDisplay::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopped_ = true;
  }
  stop_requested_.notify_one();
  if (thread_.joinable()) thread_.join();
}

void ProgressDisplay::run() {
  Duration pause = std::chrono::seconds(7);
  Duration interval = std::chrono::seconds(1);
  if (line_.mode() == StatusLine::Mode::terminal) {
    interval = std::chrono::milliseconds(200);
    pause = interval;
  }
  const SteadyClock clock;
  std::unique_lock lock(mutex_);
  while (!stop_requested_.wait_for(lock, pause, [this] { return stopped_; })) {
    pause = interval;
    std::optional<Status> status = status_;
    if (status) {
      const double age = seconds(clock.now() - set_at_);
      if (age >= kActivityLifetime) status->activity.clear();
      if (status->phase != phase_name(RunPhase::evaluating)) status->elapsed_s += age;
    }
    lock.unlock();  // a blocked terminal must not block training
    if (status) line_.update(*status, clock.now());
    lock.lock();
  }
}

StatusLine make_program_status_line(const Environment& environment, Log& log) {
  // `gossamer run` reads the standard error of its peers, but leaves its standard output to the first one.
  const int descriptor = environment.contains(kLauncherPipeVariable) ? STDOUT_FILENO : STDERR_FILENO;
  if (is_capable_terminal(descriptor)) return make_status_line(descriptor, StatusLine::Mode::shared_terminal);
  const auto write_to_log = [&log](std::string_view line) {
    line.remove_prefix(line.find_first_not_of(' '));
    line.remove_suffix(1);  // the newline
    log.info("{}", line);
  };
  return StatusLine(StatusLine::Mode::lines, write_to_log, {});
}

bool has_separate_output(const Environment& environment) {
  if (local_rank(environment).value_or(0) != 0) return false;
  if (environment.contains(kInvitedVariable)) return true;
  if (environment.contains(kLauncherPipeVariable)) return false;
  // gossamer.launch() has no pipe, but also shows the output of all peers.
  const std::string_view peers = value_of(environment, "GOSSAMER_PEERS");
  const std::string_view processes = value_of(environment, "LOCAL_WORLD_SIZE");
  if (!peers.empty() && peers == processes && environment.contains("GOSSAMER_LOCAL_RANK")) return false;
  for (const char* const variable : {"SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK"}) {
    const std::string_view task = value_of(environment, variable);
    if (!task.empty() && task != "0") return false;
  }
  return true;
}

}  // namespace gossamer
