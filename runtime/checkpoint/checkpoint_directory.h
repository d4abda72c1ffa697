// Knows where this process saves its checkpoints, and locks those places against other runs.
//
// The "claimed" directory receives the automatic and emergency checkpoints. The program may also save by
// hand, there or anywhere else. Only the first process of the root takes locks, on behalf of the whole run.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {

class Reporter;
class RunConnection;

class CheckpointDirectory {
 public:
  // The references must outlive this object. `reporter` provides the run's output directory.
  CheckpointDirectory(const RunConfig& config, const RunConnection& connection, const Reporter& reporter)
      : config_(config), connection_(connection), reporter_(reporter) {}

  // Releases all locks, and claims `directory`. An empty one disables automatic checkpoints. The output
  // directory of a run stands for the checkpoint directory inside it. Fails if another run uses it, if it is
  // a single step, or if a trial checkpoint cannot be saved there.
  Result<> claim(const std::string& directory);
  // Returns path() if `directory` is the one that was passed to claim(), and otherwise `directory`.
  std::string resolve(const std::string& directory) const;
  // Call before the program saves to `directory` and keeps the newest `keep` checkpoints there. Returns true
  // if that is neither the claimed directory nor the one that it has last saved to. Fails if another run uses
  // it.
  Result<bool> prepare_manual_save(const std::string& directory, std::uint32_t keep);
  // Takes back a call that has returned true.
  void cancel_manual_save();

  // The claimed directory, or an empty string.
  const std::string& path() const { return path_; }
  // Whether there is one, and checkpoint.every is not `never`.
  bool enabled() const { return !path_.empty() && config_.checkpoint.enabled(); }
  // How many checkpoints to keep there. If the program saves there too, its number applies, so that automatic
  // checkpoints do not remove files that it wants.
  std::uint32_t keep() const { return manual_keep_.value_or(config_.checkpoint.keep); }

 private:
  Result<> take_lock(const std::string& directory, std::optional<DirectoryLock>& lock) const;

  const RunConfig& config_;
  const RunConnection& connection_;
  const Reporter& reporter_;
  std::string path_;
  std::optional<DirectoryLock> lock_;
  std::string run_path_;  // the output directory through which `path_` was named, if any
  std::optional<DirectoryLock> run_lock_;
  std::optional<std::uint32_t> manual_keep_;  // of the program's last save to `path_`
  std::string manual_path_;                   // where the program has last saved, other than `path_`
  std::optional<DirectoryLock> manual_lock_;
};

}  // namespace gossamer
