// The folder that a run leaves behind.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/file_descriptor.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/report/html.h"

namespace gossamer {

inline constexpr const char* kSummaryFile = "summary.json";
inline constexpr const char* kRunConfig = "run.yaml";
inline constexpr const char* kHostsFile = "hosts";  // of `gossamer run --hosts`
inline constexpr const char* kDrawingFile = "topology.svg";
inline constexpr const char* kWatchFile = "watch.json";  // only while the run trains: where it can be watched

std::string model_file_name(PeerId peer);  // of its own model

// The name of the run is that of the folder.  Files may be missing.  Without summary.json, the last rows of
// the peers tell what is known of a run that goes on, or was stopped; without them, too, it is an error.
Result<ReportRun> read_output_dir(const std::string& directory);

// `folder` itself if it holds a summary.json or records, otherwise its subfolders that do, in the order of
// their names.  If there is none, that is an error.
Result<std::vector<std::string>> find_output_dirs(const std::string& directory);

// Makes out/<name>-<what>, or if that exists out/<name>-<what>-2 and so on.  `what` may be a scheduler's
// number of the run; without it, it is the time.
Result<std::string> make_new_directory(const std::string& name, const std::string& what);

// Keeps other runs out of a folder, on all hosts that share it.  The system opens it when the process ends.
// A process has one lock for a folder at a time, because the end of any of them would open it.
class DirectoryLock {
 public:
  // Makes the folder, if it is missing.  Errors: io; invalid_argument, if another process still has it after
  // `patience`: a run that was killed a moment ago may still be ending.  A file system without locks keeps
  // none out.
  static Result<DirectoryLock> take(const std::string& directory, Duration timeout = std::chrono::seconds(2));
  DirectoryLock(DirectoryLock&&) = default;
  ~DirectoryLock();

  const std::string& directory() const { return directory_; }

 private:
  DirectoryLock(std::string directory, FileDescriptor file) : directory_(std::move(directory)), file_(std::move(file)) {}

  std::string directory_;
  FileDescriptor file_;
};

// Whether a run writes into the folder now, on any host that shares it.
bool is_in_use(const std::string& directory);

// Makes the folder, and those above it.  Error: io.
Result<> make_output_directory(const std::string& directory);

// For a run that begins.  Fails if the folder has files, unless `force`: then those of an earlier run are
// removed, so that they are not taken for this run's.  The checkpoints of a run that has not ended are never
// removed.
Result<> prepare_output(const DirectoryLock& lock, bool force);
// For a run that goes on from its checkpoints if there are any: then all its files stay.
Result<> prepare_to_resume(const DirectoryLock& lock, bool force);
// One of the two, and then the run file.
Result<> prepare_directory(const DirectoryLock& lock, const RunConfig& run, bool resume, bool force);

// An earlier part of the run had more than `peers`: removes the records and models of the others.
void remove_files_of_others(const std::string& directory, std::size_t peers);

}  // namespace gossamer
