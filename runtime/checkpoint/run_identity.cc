#include "runtime/checkpoint/run_identity.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>

#include "runtime/checkpoint/checkpoint_directory.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/storage/clean_exit.h"
#include "runtime/storage/identity.h"
#include "runtime/storage/member_list.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

std::string format_run_id(std::uint64_t id) { return fmt::format("{:016x}", id); }

}  // namespace

// Each local rank has its own rendezvous, but all belong to one run, so that of the leader counts.
Result<> RunIdentity::create() {
  const Group& group = connection_.group();
  wire::WorkerMessage own;
  own.mutable_launched_run()->set_rendezvous_id(group.rendezvous_id());
  for (const PeerId peer : group.members()) own.mutable_launched_run()->add_ranks(peer);
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  const wire::LaunchedRun& launched = leader.launched_run();
  job_id_ = format_run_id(launched.rendezvous_id());
  run_id_ = job_id_;
  launched_ranks_.assign(launched.ranks().begin(), launched.ranks().end());
  return {};
}

// The number is the current time. Unlike a counter, that is also higher than the numbers of attempts that
// only the disks of missing hosts know about.
Result<> RunIdentity::begin_attempt() {
  Group& group = connection_.group();
  wire::WorkerMessage latest;
  latest.set_attempt(Duration(env_.clock.calendar().ns) / std::chrono::milliseconds(1));
  GOSSAMER_TRY_ASSIGN(const auto times, worker_messages::gather_distinct(group, latest));
  if (const auto& eviction = group.isolation()) return Failure(*eviction);
  for (const auto& [peer, message] : times) latest.set_attempt(std::max(latest.attempt(), message.attempt()));
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, latest));
  attempt_ = leader.attempt();
  if (tracks_directories()) member_directories_.begin(group);
  return {};
}

void RunIdentity::continue_run(const StartPlan& plan) {
  if (!plan.run.empty()) run_id_ = plan.run;
  if (!env_.elastic()) return;
  attempt_ = plan.attempt;
  sequence_ = 1;
  if (plan.resume) sequence_ = resumed_sequence(plan.resume->manifest, plan.newest_sequence, life_.steps());
}

void RunIdentity::save(wire::TrainingStateHeader& header) const {
  header.set_run_id(std::strtoull(run_id_.c_str(), nullptr, 16));
  header.set_sequence(sequence_);
  header.set_attempt(attempt_);
  job_.save(header);
  for (const auto& [rank, path] : member_directories_.paths()) {
    header.add_directory_ranks(rank);
    header.add_directories(path);
  }
}

Result<> RunIdentity::load(const wire::TrainingStateHeader& header) {
  const std::string run_id = format_run_id(header.run_id());
  if (life_.has_stepped() && run_id != run_id_)
    return fail(
        Errc::version,
        fmt::format("this peer belongs to run {}, but run {} now uses the addresses of its members; restart "
                    "the job with another rendezvous address",
                    run_id_, run_id));
  run_id_ = run_id;
  sequence_ = header.sequence();
  attempt_ = header.attempt();
  job_.load(header);
  std::map<PeerId, std::string> directories;
  for (int i = 0; i < header.directories_size(); ++i)
    directories[header.directory_ranks(i)] = header.directories(i);
  member_directories_.load(std::move(directories));
  return {};
}

std::uint64_t RunIdentity::process_number() const {
  return connection_.group().rank() * env_.node.size + env_.node.rank;
}

// A simulated network has only one job.
bool RunIdentity::tracks_directories() const { return env_.elastic() && !env_.config.simulated; }

Result<> RunIdentity::share_directory() {
  if (!tracks_directories() || connection_.group().joining() || life_.has_stepped()) return {};
  return member_directories_.share(connection_.group(), directory_.path(), env_.log);
}

Result<> RunIdentity::check_job() {
  GOSSAMER_TRY(member_directories_.check_joiner(connection_.group(), directory_.path(), run_id_));
  mark_disk(directory_.path());
  return {};
}

bool RunIdentity::may_be_foreign() const { return !life_.has_stepped() && !member_directories_.checked(); }

Result<> RunIdentity::check_joiner_directory(const std::string& directory, std::uint64_t job_step) const {
  GOSSAMER_TRY(check_run_id(directory, run_id_));
  for (const Manifest& saved : list_checkpoints(directory).manifests) {
    if (saved.run != run_id_ || saved.attempt == attempt_ || saved.step <= job_step) continue;
    env_.log.warn(
        "{} has a checkpoint at step {}, but the run started without it and is at step {}\n"
        "the checkpoint is kept until the run passes it, so restart the job with this peer to use it",
        directory, saved.step, job_step);
    break;
  }
  return {};
}

bool RunIdentity::has_other_run(const std::string& directory) const {
  return std::ranges::any_of(list_checkpoints(directory).manifests,
                             [this](const Manifest& saved) { return saved.run != run_id_; });
}

void RunIdentity::poll() {
  if (life_.has_stepped()) mark_unfinished();  // until then, resuming may still change the ID
  if (tracks_directories()) member_directories_.poll(connection_.group(), env_.log);
}

void RunIdentity::mark_unfinished() {
  if (!env_.node.is_leader() || run_marker_dir_ == directory_.path()) return;
  run_marker_dir_ = directory_.path();
  if (!run_marker_dir_.empty()) forget_clean_exits(run_marker_dir_);
  if (const auto written = write_run_id(run_marker_dir_, run_id_); !written)
    env_.log.warn("a restart may not recognize this run: {}", written.error().message);
}

// The marker should be written before any member list names this process. Otherwise, a restart would believe
// that a member's disk is missing.
void RunIdentity::mark_disk(const std::string& directory) {
  if (!env_.elastic() || !env_.node.is_leader() || directory.empty() || directory == disk_marker_dir_) return;
  disk_marker_dir_ = directory;
  const Group& group = connection_.group();
  if (const auto written = write_process_file(directory, process_name(group, group.rank())); !written)
    env_.log.warn("a restart may not recognize this disk: {}", written.error().message);
}

void RunIdentity::session_opened() {
  disk_marker_dir_.clear();
  if (life_.has_stepped()) mark_disk(directory_.path());
}

void RunIdentity::inherit_run_marker() {
  if (env_.node.is_leader()) run_marker_dir_ = directory_.path();
}

void RunIdentity::mark_finished(const std::string& output_dir) const {
  if (run_marker_dir_.empty()) return;
  remove_run_id(run_marker_dir_);
  std::error_code not_empty;
  if (run_marker_dir_ == checkpoint_root(output_dir)) std::filesystem::remove(run_marker_dir_, not_empty);
}

}  // namespace gossamer
