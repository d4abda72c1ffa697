// Decides where a job starts if its training loop and its checkpoint format belong to a framework, such as
// Lightning. Running the same script again then continues the job, or does nothing if it was complete.
//
// A journal file in the job's directory lists the checkpoints that the framework has completed, and says
// whether the loop has ended. Rank 0 keeps it:
//
//   FrameworkJob job(directory, steps, epochs);
//   auto start = job.begin(...);  // the checkpoint to resume from
//   job.record(...);              // after each checkpoint
//   job.finish();
//
// A framework needs all ranks to save, so it cannot once a peer has failed. Any surviving rank may then save
// its own state, between begin_alone() and end_alone().
//
// This class uses only the file system, and sends no messages. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {

class FrameworkJob {
 public:
  static constexpr const char* kJournalName = "gossamer-job.json";

  struct Start {
    std::string checkpoint;  // to resume from; empty to begin at step 0
    bool complete = false;   // the loop must take no step
    std::string warning;     // for the user, unless it is empty
    bool repeatable = true;  // running the script again continues this loop
    bool resumes = false;    // the checkpoint is one of this job's own
  };

  // For a framework that makes up a `fresh` directory whenever it starts. Returns the one that this loop has
  // used before Slurm or torchrun restarted the job, if it is among `earlier`, and otherwise `fresh`.
  static Result<std::string> default_directory(const std::string& fresh,
                                               const std::vector<std::string>& earlier);

  // The loop ends after `steps` or `epochs`, whichever comes first. 0 is no limit.
  FrameworkJob(const std::string& directory, std::uint64_t steps, double epochs);

  // Chooses the checkpoint. `requested` is the script's choice or empty, and `existing` are the framework's
  // checkpoints in the directory. `overwrite` or GOSSAMER_FORCE removes those that a finished run has saved.
  // `latest` means that `requested` stands for the newest checkpoint, which the journal knows better.
  // Errors: invalid_argument if the job would replace checkpoints, or the newest is beyond the total.
  Result<Start> begin(std::string requested, bool latest, const std::vector<std::string>& existing,
                      bool overwrite);
  // `division` is a text that says how the data is divided into batches. A position within an epoch is valid
  // only for the same division. Errors: invalid_argument, with `remedy`, if the resumed checkpoint has
  // another.
  Result<> check_division(const std::string& division, const std::string& remedy) const;
  // Call when a checkpoint is complete. `division` is empty if it can be resumed with any, as between two
  // epochs.
  Result<> record(const std::string& path, std::uint64_t step, double epoch, const std::string& division);
  // Call when the loop has ended and its last step is recorded.
  Result<> finish();

  // After another peer has failed: returns a new path for a checkpoint of this process's own state, or an
  // empty one if the job has reached `step` already. Survivors take turns, so this blocks while one is
  // saving.
  Result<std::string> begin_alone(std::uint64_t step, double epoch, const std::string& division);
  // Ends this process's turn. The job continues from that path only if it is `complete`.
  Result<> end_alone(bool complete);

 private:
  struct Entry {
    std::string path;  // relative to the directory
    std::uint64_t step = 0;
    double epoch = 0;
    std::string division;
  };
  struct Journal {
    std::vector<Entry> entries;  // oldest first
    std::uint64_t steps = 0;
    double epochs = 0;
    bool finished = false;
    bool lacks_last = false;   // the newest checkpoint has been removed
    std::uint32_t number = 0;  // of the loops that the script had run in this directory before
  };

  Result<Journal> read() const;
  Result<> write(const Journal& journal) const;
  Result<> commit_alone() const;
  std::string journal_path() const { return directory_ + "/" + kJournalName; }
  std::string path_of(const Entry& entry) const { return directory_ + "/" + entry.path; }
  Result<> remove_earlier_run(const Journal& saved) const;
  Failure several_loops_error(const Journal& saved, bool replaceable) const;
  Result<Start> resume(const Journal& saved, const Entry& entry);

  std::string directory_;
  Journal journal_;
  Entry resumed_;
  std::vector<std::string> left_by_survivors_;  // of earlier attempts; the next checkpoint replaces them
  Entry alone_;
  std::optional<DirectoryLock> turn_;
};

}  // namespace gossamer
