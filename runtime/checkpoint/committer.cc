#include "runtime/checkpoint/committer.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>

#include "base/message.h"
#include "runtime/checkpoint/checkpoint.pb.h"
#include "runtime/storage/identity.h"

namespace gossamer {
namespace {

constexpr std::string_view kFilesTopic = "checkpoint-files";      // to the leader
constexpr std::string_view kOutcomeTopic = "checkpoint-outcome";  // from the leader

// Runs `work` on a new thread with a lower priority than training. With `wait`, the result is ready.
template <class Work>
auto in_background(bool wait, Work work) {
  auto result = std::async(std::launch::async, [work = std::move(work)]() mutable {
    ::setpriority(PRIO_PROCESS, static_cast<id_t>(::syscall(SYS_gettid)), 10);
    return work();
  });
  if (wait) result.wait();
  return result;
}

template <class Future>
bool is_ready(const Future& future, Duration timeout = {}) {
  return future.valid() && future.wait_for(timeout) == std::future_status::ready;
}

}  // namespace

Result<CheckpointStatus> share_outcome(const LocalGroup& node, const CheckpointStatus& own) {
  wire::CommitOutcome message;
  message.set_error(own.error);
  GOSSAMER_TRY_ASSIGN(const std::string bytes, node.from_leader(message.SerializeAsString()));
  const auto outcome = parse_message<wire::CommitOutcome>(bytes);
  if (!outcome) return fail(Errc::corrupt, "local rank 0 sent a malformed checkpoint message");
  return CheckpointStatus{own.step, outcome->error()};
}

void CheckpointCommitter::Report::merge(const Report& other) {
  manifest.files.insert(manifest.files.end(), other.manifest.files.begin(), other.manifest.files.end());
  manifest.replaces.insert(other.manifest.replaces.begin(), other.manifest.replaces.end());
  manifest.merge_healthy_step(other.manifest);
  if (error.empty()) error = other.error;
}

std::string CheckpointCommitter::Report::pack() const {
  wire::CommitReport message;
  message.set_manifest_json(to_json(manifest));
  message.set_error(error);
  return message.SerializeAsString();
}

Result<CheckpointCommitter::Report> CheckpointCommitter::Report::unpack(std::string_view bytes) {
  const auto message = parse_message<wire::CommitReport>(bytes);
  if (!message) return fail(Errc::corrupt, "received a malformed checkpoint message");
  auto manifest = parse_manifest(message->manifest_json());
  if (!manifest) return fail("received a malformed checkpoint message", manifest.error());
  return Report{std::move(*manifest), message->error()};
}

void CheckpointCommitter::submit(Job job, std::unique_ptr<StateFileWriter> file) {
  status_ = {.step = job.manifest.step};
  flushing_ = in_background(
      synchronous_, [file = std::move(file), root = job.root, manifest = job.manifest,
                     least = job.least_sequence, only_peer = job.only_peer, rank = peers_.rank()]() mutable {
        Report report{.manifest = manifest};
        place_manifest(root, report.manifest, least, only_peer);
        const auto entry = file->finish();
        // The future keeps this function alive, and a removed file occupies its space until it is closed.
        file.reset();
        Result<> status;
        if (entry)
          report.manifest.files = {*entry};
        else
          status = Failure(entry.error());
        // Commit without the training thread, which may be about to lose its session.
        if (status && manifest.independent_since) status = write_manifest(root, report.manifest);
        if (!status) report.error = fmt::format("peer {}: {}", rank, status.error().message);
        return report;
      });
  last_flush_ = flushing_;
  last_root_ = job.root;
  job_ = std::move(job);
}

Result<> CheckpointCommitter::decline(PeerId leader, std::uint64_t sequence, const std::string& reason) {
  Report report{.error = fmt::format("peer {}: {}", peers_.rank(), reason)};
  report.manifest.sequence = sequence;
  return peers_.send(leader, kFilesTopic, report.pack());
}

void CheckpointCommitter::give_up() {
  const bool leads = job_->leader == peers_.rank();
  const std::vector<PeerId> missing = leads ? missing_writers() : std::vector{job_->leader};
  if (committing_.valid() || missing.empty()) return;
  std::string error = fmt::format("peer {} has not confirmed it in time", missing.front());
  if (missing.size() > 1)
    error = fmt::format("peers {} have not confirmed it in time", fmt::join(missing, ", "));
  if (leads) return commit({job_->manifest, error});
  warn_of_failure(error);
  job_.reset();
  status_.error = error;
  if (on_complete_) on_complete_(status_);
}

void CheckpointCommitter::warn_of_failure(const std::string& error) const {
  log_.warn("the checkpoint at step {} failed, and earlier checkpoints are kept: {}", status_.step, error);
}

std::optional<CheckpointFile> CheckpointCommitter::flushed_file(const std::string& root,
                                                                std::uint64_t step) const {
  if (root != last_root_ || step != status_.step || !status_.error.empty()) return std::nullopt;
  const Report& report = last_flush_.get();
  if (!report.error.empty()) return std::nullopt;
  return report.manifest.files.front();
}

// Sends the files of all local processes to the leader, once all are flushed.
Result<> CheckpointCommitter::report_files() {
  if (!job_ || !flushing_.valid()) return {};
  std::string own;  // empty while this process is still flushing
  if (is_ready(flushing_)) own = flushing_.get().pack();
  GOSSAMER_TRY_ASSIGN(const auto reports, node_.all_gather(own));
  if (std::ranges::any_of(reports, &std::string::empty)) return {};
  flushing_ = {};
  if (job_->leader != peers_.rank()) undecided_ = job_;
  if (!node_.is_leader()) {
    job_.reset();
    return {};
  }
  Report merged{.manifest = job_->manifest};
  for (const std::string& bytes : reports) {
    GOSSAMER_TRY_ASSIGN(const Report report, Report::unpack(bytes));
    merged.merge(report);
  }
  if (job_->leader != peers_.rank()) return peers_.send(job_->leader, kFilesTopic, merged.pack());
  reports_[job_->leader] = std::move(merged);
  return {};
}

Result<> CheckpointCommitter::handle_messages() {
  for (const auto& [peer, bytes] : peers_.receive(kFilesTopic)) {
    GOSSAMER_TRY_ASSIGN(reports_[peer], Report::unpack(bytes));
  }
  apply_outcome();
  for (const auto& [peer, bytes] : peers_.receive(kOutcomeTopic)) {
    GOSSAMER_TRY_ASSIGN(outcome_, Report::unpack(bytes));
    apply_outcome();
  }
  return {};
}

// Acts on the leader's decision, once this peer has both received it and reported its own files.
void CheckpointCommitter::apply_outcome() {
  if (!outcome_ || !undecided_ || outcome_->manifest.sequence != undecided_->manifest.sequence) return;
  Report outcome = *std::exchange(outcome_, {});
  if (unconfirmed() && job_->manifest.sequence == outcome.manifest.sequence) {
    undecided_.reset();
    complete(std::move(outcome));
  } else if (!outcome.error.empty() || write_manifest(undecided_->root, outcome.manifest)) {
    undecided_.reset();  // this peer had given up, and leaves the files to the retention policy
  }
}

std::vector<PeerId> CheckpointCommitter::missing_writers() const {
  std::vector<PeerId> missing;
  for (const PeerId peer : job_->writers) {
    const auto report = reports_.find(peer);
    if (report == reports_.end() || report->second.manifest.sequence != job_->manifest.sequence)
      missing.push_back(peer);
  }
  return missing;
}

void CheckpointCommitter::commit_if_complete() {
  if (!missing_writers().empty()) return;
  Report outcome{.manifest = job_->manifest};
  for (const PeerId peer : job_->writers) outcome.merge(reports_.at(peer));
  commit(std::move(outcome));
}

// Writes the manifest unless `outcome` has an error. poll() then announces the result.
void CheckpointCommitter::commit(Report outcome) {
  reports_.clear();
  committing_ = in_background(synchronous_, [root = job_->root, outcome]() mutable {
    if (!outcome.error.empty() || outcome.manifest.independent_since) return outcome;
    if (const auto written = write_manifest(root, outcome.manifest); !written)
      outcome.error = written.error().message;
    return outcome;
  });
}

// Publishes the outcome, and removes the files that are no longer needed in the background.
void CheckpointCommitter::complete(Report outcome) {
  status_.error = outcome.error;
  if (on_complete_) on_complete_(status_);
  cleaning_ = in_background(synchronous_, [job = *std::exchange(job_, {}), outcome = std::move(outcome),
                                           rank = peers_.rank(), undecided = undecided_step()] {
    if (outcome.error.empty()) {
      // Without a local manifest, the new files would look uncommitted, so nothing may be removed.
      if (!job.manifest.independent_since && !write_manifest(job.root, outcome.manifest)) return;
      std::optional<PeerId> independent_peer;
      if (job.manifest.independent_since) independent_peer = rank;
      PendingFiles pending{.step = undecided, .only_peer = job.only_peer};
      if (job.asynchronous) pending.unless_of = rank;
      prune_checkpoints(job.root, job.keep, job.manifest.step, independent_peer, pending);
    }
    if (job.manifest.step != undecided)
      remove_uncommitted_files(job.root, job.manifest.step, {rank, job.manifest.local_world_size});
  });
}

Result<> CheckpointCommitter::poll() {
  if (node_.size == 1) GOSSAMER_TRY(report_files());
  GOSSAMER_TRY(handle_messages());
  if (job_ && job_->leader == peers_.rank() && !committing_.valid()) commit_if_complete();
  if (is_ready(committing_)) {
    Report outcome = committing_.get();
    if (!outcome.error.empty()) warn_of_failure(outcome.error);
    const std::string message = outcome.pack();
    for (const PeerId peer : job_->writers)
      if (peer != peers_.rank()) GOSSAMER_TRY(peers_.send(peer, kOutcomeTopic, message));
    complete(std::move(outcome));
  }
  if (is_ready(cleaning_)) cleaning_.get();
  return {};
}

Result<> CheckpointCommitter::poll_group() {
  GOSSAMER_TRY(report_files());
  return poll();
}

Result<CheckpointStatus> CheckpointCommitter::wait(const std::function<bool()>& expired) {
  // Background threads cannot wake the session, so wait for them briefly before it sleeps.
  constexpr Duration kThreadWait = std::chrono::milliseconds(50);
  GOSSAMER_TRY(peers_.wait([&] { return !flushing_.valid() || is_ready(flushing_, kThreadWait); }));
  Result<> status = poll_group();
  GOSSAMER_TRY(peers_.wait([&] {
    do {
      if (status) status = poll();
    } while (status && (is_ready(committing_, kThreadWait) || is_ready(cleaning_, kThreadWait)));
    return !status || !busy() || (expired && expired());
  }));
  GOSSAMER_TRY(status);
  GOSSAMER_TRY_ASSIGN(status_, share_outcome(node_, status_));
  return status_;
}

void CheckpointCommitter::join_threads() {
  if (flushing_.valid()) flushing_.wait();
  if (committing_.valid()) committing_.wait();
  if (cleaning_.valid()) cleaning_.wait();
}

}  // namespace gossamer
