// Divides the directory that a launcher assigns (GOSSAMER_OUT) among the jobs of a script.
//
// They get OUT, OUT-2, OUT-3 and so on, in the order in which they first start. A restarted script may skip
// or reorder its jobs, so each directory has a "label", a file with the `out` that the script has given its
// job. Jobs with the same `out`, or with none, are told apart by their order, as in "folds #2".
//
// The only job of a script needs no label unless it has an `out`. Earlier releases wrote none at all.
//
// Not thread-safe.
#pragma once

#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

// Whether a run has saved checkpoints, or has begun to, in `directory` or directly below it.
bool has_saved_state(const std::filesystem::path& directory);

// Returns OUT, and then those of OUT-2, OUT-3 and so on that belong to it.
std::vector<std::string> directories_of_jobs(std::string assigned);

// Returns where to read a run that a script names by the `out` of one of its other jobs, or by the
// checkpoints in that. Any other `path` stays as it is. `own_directory` is that of the job that reads.
std::string locate_other_job(const std::string& assigned, const std::string& own_directory,
                             const std::string& path);

class JobDirectories {
 public:
  struct Job {
    std::string assigned;  // OUT
    std::string label;
    int number = 1;            // counts the jobs of this process
    bool is_distinct = false;  // it has an `out` that no earlier one of those had
  };

  // Call once for each job of the process, with its own `out`, which may be empty.
  Job add(const std::string& assigned, const std::string& own_out);
  // Returns the job's directory according to this host's disk, without changing that. Errors:
  // invalid_argument if an existing directory may or may not be this job's.
  Result<std::string> find(const Job& job) const;
  // Records that `directory`, which may be the result of find() on another host, is the job's. Keeps a label
  // that it has unless `replaces`. Errors: io.
  Result<> take(const Job& job, const std::string& directory, bool replaces);

 private:
  Result<std::string> find_new(const Job& job) const;

  int jobs_ = 0;
  std::map<std::string, int> jobs_by_name_;
  std::map<std::string, std::map<int, std::string>> taken_;  // the labels, by OUT and the directory's number
};

}  // namespace gossamer
