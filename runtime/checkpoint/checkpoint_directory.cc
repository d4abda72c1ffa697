#include "runtime/checkpoint/checkpoint_directory.h"

#include <fmt/format.h>

#include <filesystem>
#include <utility>

#include "runtime/checkpoint/storage_check.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/storage/manifest.h"

namespace gossamer {

Result<> CheckpointDirectory::claim(const std::string& directory) {
  const CheckpointSource source = CheckpointSource::locate(directory);
  if (source.is_step)
    return fail(Errc::invalid_argument,
                fmt::format("{} is a single checkpoint, so this job cannot save there; name a run or its "
                            "checkpoint directory, or in Python call resume() with read_only=True",
                            directory));
  lock_.reset();
  run_lock_.reset();
  run_path_.clear();
  manual_lock_.reset();
  manual_path_.clear();
  if (source.path != directory) {
    // A job that is still running there has locked only its output directory.
    GOSSAMER_TRY(take_lock(directory, run_lock_));
    run_path_ = directory;
  }
  GOSSAMER_TRY(take_lock(source.path, lock_));
  if (!directory.empty() && config_.checkpoint.enabled() && !config_.simulated)
    GOSSAMER_TRY(check_storage(source.path));
  path_ = source.path;
  return {};
}

std::string CheckpointDirectory::resolve(const std::string& directory) const {
  std::error_code ignored;
  if (!run_path_.empty() && std::filesystem::equivalent(directory, run_path_, ignored)) return path_;
  if (!path_.empty() && std::filesystem::equivalent(directory, path_, ignored)) return path_;
  return directory;
}

Result<bool> CheckpointDirectory::prepare_manual_save(const std::string& directory, std::uint32_t keep) {
  std::error_code ignored;
  if (directory == path_ || std::filesystem::equivalent(directory, path_, ignored)) {
    manual_keep_ = keep;
    return false;
  }
  if (directory == manual_path_) return false;
  manual_lock_.reset();
  const Result<> locked = take_lock(directory, manual_lock_);
  // An I/O error must not end the run. The write will fail too, and report it.
  if (!locked && locked.error().code != Errc::io) return Failure(locked.error());
  manual_path_ = locked ? directory : "";
  return true;
}

void CheckpointDirectory::cancel_manual_save() {
  manual_lock_.reset();
  manual_path_.clear();
}

// Leaves `lock` empty if this process needs none.
Result<> CheckpointDirectory::take_lock(const std::string& directory,
                                        std::optional<DirectoryLock>& lock) const {
  if (!connection_.is_root() || connection_.group().joining()) return {};
  // The lock of the output directory covers everything inside it.
  const std::string& output = reporter_.directory();
  if (!output.empty() && (directory + "/").starts_with(output + "/")) return {};
  auto taken = DirectoryLock::take(directory);
  if (!taken) return fail("cannot use the checkpoint directory", taken.error());
  lock.emplace(std::move(*taken));
  return {};
}

}  // namespace gossamer
