#include "runtime/worker/checkpoint_directory.h"

#include <filesystem>
#include <utility>

#include "runtime/monitoring/collector/reporter.h"
#include "runtime/worker/run_connection.h"
#include "runtime/worker/storage_check.h"

namespace gossamer {

Result<> CheckpointDirectory::claim(const std::string& directory) {
  lock_.reset();
  manual_lock_.reset();
  manual_path_.clear();
  GOSSAMER_TRY(take_lock(directory, lock_));
  if (!directory.empty() && config_.checkpoint.enabled() && !config_.simulated)
    GOSSAMER_TRY(check_storage(directory));
  path_ = directory;
  return {};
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
