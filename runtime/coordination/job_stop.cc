#include "runtime/coordination/job_stop.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <thread>

#include "base/environment.h"
#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/message.h"
#include "runtime/coordination/worker.pb.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

constexpr std::string_view kJobStopTopic = "job-stop";
constexpr std::string_view kStopNoticeTopic = "stop-notice";
// All peers may look at the same file system.
constexpr Duration kStopFileInterval = std::chrono::seconds(2);
// For how long the command waits until a peer takes its request.
constexpr Duration kStopRequestLifetime = 5 * kStopFileInterval;

std::string stop_file_in(const std::string& directory) { return directory + "/" + kStopRequestFile; }

// An interrupted command may have left its file. A recent one stays, because its command would take the
// removal for a confirmation.
void remove_expired_request(const std::string& file) {
  std::error_code error;
  const auto written = std::filesystem::last_write_time(file, error);
  if (!error && std::filesystem::file_time_type::clock::now() - written > kStopRequestLifetime)
    ::unlink(file.c_str());
}

std::string_view reason_line(StopReason reason) {
  switch (reason) {
    case StopReason::none: break;
    case StopReason::signal: return "signal\n";
    case StopReason::command: return "command\n";
    case StopReason::peer: return "peer\n";
  }
  return "";
}

}  // namespace

void JobStop::watch(const std::string& directory) {
  if (env_.config.simulated || directory.empty() || !env_.node.is_leader()) return;
  file_ = stop_file_in(directory);
  if (!group_->joining()) remove_expired_request(file_);
}

bool JobStop::takes_request() {
  if (file_.empty() || env_.clock.now() < next_look_) return false;
  next_look_ = env_.clock.now() + kStopFileInterval;
  return ::access(file_.c_str(), F_OK) == 0 && ::unlink(file_.c_str()) == 0;
}

Result<> JobStop::answer() {
  for (const auto& [peer, bytes] : group_->receive(kJobStopTopic)) confirmed_.insert(peer);
  const bool has_request = takes_request();
  if ((confirmed_.empty() && !has_request) || is_stopping_.exchange(true)) return {};
  if (has_request || is_spare(group_->rank()))
    (void)group_->send(kAllPeers, kJobStopTopic, "stop").has_value();  // it is small enough
  env_.log.info("the whole job was asked to stop");
  report(StopReason::command);
  // A peer that a launcher restarts while this one completes its step must not continue the job.
  group_->greet_joiners(kJobStopTopic, "stop");
  request_own_stop();
  return {};
}

Result<> JobStop::poll() {
  GOSSAMER_TRY(answer());
  update();
  return {};
}

void JobStop::update() {
  if (life_.stop_requested())
    stop_.request(is_stopping_ ? StopReason::command : StopReason::signal, life_.stop_requested_at());
  if (!env_.elastic()) receive_notices();
  if (stop_.reason() != StopReason::none) report(stop_.reason());
}

void JobStop::receive_notices() {
  for (const auto& [peer, bytes] : group_->receive(kStopNoticeTopic)) {
    if (!parse_message<wire::StopNotice>(bytes)) {
      group_->protocols().report_error(
          {Errc::corrupt, fmt::format("peer {} sent a malformed stop notice", peer)});
      continue;
    }
    if (stop_.phase() == StopPhase::running && env_.node.is_leader())
      env_.log.info("stopping, because peer {} was asked to stop", peer);
    stop_.go_alone(env_.clock.now());
    is_alone_announced_ = true;
  }
}

void JobStop::announce_alone() {
  if (env_.elastic() || std::exchange(is_alone_announced_, true)) return;
  // If it is lost, the others save when they notice that this peer is gone.
  (void)group_->send(kAllPeers, kStopNoticeTopic, wire::StopNotice().SerializeAsString()).has_value();
}

// The file is not created, because it may be on a disk that only the batch script's host has.
void JobStop::report(StopReason reason) {
  const auto lock = group_->exclude_background();
  if (env_.config.simulated || !env_.node.is_leader()) return;
  if (reported_ == reason || reported_ == StopReason::command) return;
  reported_ = reason;
  const std::string path(value_of(process_environment(), kStopReasonVariable));
  const FileDescriptor file(::open(path.c_str(), O_WRONLY | O_APPEND | O_NONBLOCK | O_CLOEXEC));
  const std::string_view line = reason_line(reason);
  if (file && ::write(file.number(), line.data(), line.size()) < 0)
    env_.log.warn("cannot write the reason for the stop to {}", path);
}

void JobStop::step_ended() {
  if (!has_ended_step_.exchange(true)) request_own_stop();
}

void JobStop::request_own_stop() {
  if (is_stopping_ && (env_.elastic() || has_ended_step_)) life_.request_stop(env_.clock.now());
}

void JobStop::wait_for_confirmations() {
  const auto has_all = [&] {
    const auto lock = group_->exclude_background();
    (void)answer().has_value();
    const auto is_awaited = [&](PeerId peer) {
      return is_spare(peer) && peer != group_->rank() && !confirmed_.contains(peer);
    };
    return !is_stopping_ || std::ranges::none_of(group_->members(), is_awaited);
  };
  if (has_all()) return;
  // This peer is about to leave, so an error only means that a restart needs those machines.
  const TimeoutOptions& timeouts = env_.config.timeouts;
  (void)group_->wait(has_all, env_.clock.now() + std::min(timeouts.stall, timeouts.stop / 4)).has_value();
}

std::set<PeerId> JobStop::confirmed() const {
  const auto lock = group_->exclude_background();
  return confirmed_;
}

Result<> request_job_stop(const std::vector<std::string>& directories, const Clock& clock) {
  const std::string& directory = directories.front();
  std::error_code ignored;
  if (!std::filesystem::is_directory(directory, ignored))
    return fail(Errc::not_found, fmt::format("{} is not a directory; name the job's --out", directory));
  std::set<std::string> files;
  Result<> written;
  for (const std::string& each : directories) {  // that of a finished job may have been made read-only
    written = write_file_atomically(stop_file_in(each), std::string_view());
    if (written) files.insert(stop_file_in(each));
  }
  if (files.empty()) return written;
  const auto is_waiting = [&](const std::string& file) { return std::filesystem::exists(file, ignored); };
  const Time deadline = clock.now() + kStopRequestLifetime;
  while (clock.now() < deadline && std::ranges::all_of(files, is_waiting))
    std::this_thread::sleep_for(std::chrono::milliseconds(50));
  // Whoever removes a file decides, so a request that has failed cannot take effect later.
  bool was_taken = false;
  for (const std::string& file : files) was_taken |= !std::filesystem::remove(file, ignored);
  if (was_taken) return {};
  return fail(Errc::not_found,
              fmt::format("no job is training in {}; name the job's --out, and run this command on a machine "
                          "that is in the job",
                          directory));
}

}  // namespace gossamer
