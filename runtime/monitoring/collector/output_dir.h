// Creates, locks and reads the output directory of a run.
#pragma once

#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/file_descriptor.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/report/html.h"

namespace gossamer {

inline constexpr const char* kSummaryFile = "summary.json";
inline constexpr const char* kModelFile = "model.safetensors";
inline constexpr const char* kRunConfig = "run.yaml";
inline constexpr const char* kHostsFile = "hosts";  // written by `gossamer run --hosts`
inline constexpr const char* kDrawingFile = "topology.svg";
inline constexpr const char* kWatchFile = "watch.json";  // dashboard address; exists only during training

std::string model_file_name(PeerId peer);  // the peer's local model
// Where the metrics of a script's earlier jobs are kept. `number` counts from 1.
std::string attempt_directory(const std::string& directory, int number);
// Returns the latest of those directories that has any records.
std::optional<std::string> last_attempt_with_records(const std::string& directory);

// Returns the step of the latest resume that has not kept the earlier records, or 0.
std::uint64_t first_step_of(const std::vector<IntervalRecord>& records,
                            const std::vector<Incident>& incidents);

// Reads a run, which is named after its directory. Without summary.json, the summary is derived from the
// latest records. Fails if there are no records either.
Result<ReportRun> read_output_dir(const std::string& directory);

// A logged value that became known only after the record of its step was written.
struct LateValue {
  PeerId peer = 0;
  std::uint64_t step = 0;
  std::string name;
  double value = 0;
};

// Adds the values to the records of a run that has ended, and updates its report. Values whose record was
// lost with a failed peer are skipped. Errors: io; corrupt.
Result<> add_late_values(const std::string& directory, const std::vector<LateValue>& values);

// Returns `directory` if it contains a run, and otherwise its subdirectories that do, sorted by name. Fails
// if there are none.
Result<std::vector<std::string>> find_output_dirs(const std::string& directory);

// Creates out/<name>-<job>, appending -2, -3, ... if it exists. An empty `job` stands for the current time.
Result<std::string> make_new_directory(const std::string& name, const std::string& job);

// An advisory lock against other runs, on all hosts that share the directory. It is released when the process
// exits. Hold at most one lock per directory in a process, because releasing one releases all.
class DirectoryLock {
 public:
  // Creates the directory if needed, and waits up to `timeout` for a previous run to exit. Always succeeds on
  // file systems without locks. Errors: io; invalid_argument if another process holds the lock.
  static Result<DirectoryLock> take(const std::string& directory, Duration timeout = std::chrono::seconds(2));
  DirectoryLock(DirectoryLock&&) = default;
  ~DirectoryLock();

  const std::string& directory() const { return directory_; }

 private:
  DirectoryLock(std::string directory, FileDescriptor file)
      : directory_(std::move(directory)), file_(std::move(file)) {}

  std::string directory_;
  FileDescriptor file_;
};

// Whether a run on any host holds the directory's lock.
bool is_in_use(const std::string& directory);

// The launcher of a machine that has joined by invitation keeps its rank in this file.
inline constexpr const char* kLatestRankFile = ".gossamer-rank";
// The launcher of the machine that invites derives the job's key from this file and the user's key.
inline constexpr const char* kInvitationIdFile = "invitation-id";
// `gossamer stop` creates this file, and a peer of the job removes it.
inline constexpr const char* kStopRequestFile = ".gossamer-stop";

// Creates the directory and its parents. Errors: io.
Result<> make_output_directory(const std::string& directory);
// Fails with invalid_argument for a path such as "s3://bucket".
Result<> reject_url(const std::string& directory);

// Fails if a run of `peers` would replace a file that no run has written.
Result<> reject_foreign_files(const std::string& directory, std::size_t peers);
Failure foreign_file_error(const std::string& file);

// Fails like reject_foreign_files(), and also if there are results of an earlier run, unless `force` is set,
// which removes them. Other files may stay. `force_option` is how the user sets it, for the error message.
Result<> clear_results(const DirectoryLock& lock, std::size_t peers, bool force,
                       std::string_view force_option = "--force");

// Like clear_results(), but needs `force` for any other files too, and also removes the checkpoints of a
// finished run. Fails if the directory contains checkpoints of an unfinished run.
Result<> prepare_output(const DirectoryLock& lock, std::size_t peers, bool force,
                        std::string_view force_option = "--force");
// Keeps all files if there are checkpoints. Otherwise prepares for a new run.
Result<> prepare_to_resume(const DirectoryLock& lock, std::size_t peers, bool force);
// Calls prepare_to_resume() if `resume` is set and prepare_output() otherwise, then writes run.yaml.
Result<> prepare_directory(const DirectoryLock& lock, const RunConfig& run, bool resume, bool force);

// Writes run.yaml, with a first line by which later runs know that they may replace it.
Result<> write_run_config(const std::string& directory, const RunConfig& run);
// Whether a run has begun in `directory`, even if it has failed at start-up.
bool has_held_run(const std::string& directory);

// Notes that a script's loop has ended with a checkpoint in `checkpoints`, and tells whether that is still
// there. A later job may then continue in `directory` without overwriting anything that it cannot reproduce.
void mark_continuable(const std::string& directory, const std::string& checkpoints);
bool is_continuable(const std::string& directory);

// Whether `directory` has checkpoints of the built-in trainer with the settings of `run`, apart from its
// length.
bool has_checkpoints_of(const std::string& directory, const RunConfig& run);

// Removes the records and models that ranks >= `peers` have left, after a run has resumed with fewer peers.
void remove_stale_peer_files(const std::string& directory, std::size_t peers);

}  // namespace gossamer
