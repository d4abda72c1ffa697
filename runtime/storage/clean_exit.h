// Records that a job has finished, which it has once all its processes have exited with code 0.
//
// The end of training does not show that, because a script may still be killed while it exports its results.
// Each process therefore leaves a file in DIRECTORY/.exits as its last action. If one is missing, the next
// job runs the script's ending again.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace gossamer {

struct CleanExit {
  std::string job = "-";        // one word that is equal in all processes of the job
  std::uint64_t process = 0;    // unique among them
  std::uint64_t processes = 1;  // how many took part in the end of training
  // The script's last loop; see training_loops.h.
  std::uint64_t total = 0;
  std::string unit = "steps";
};

// Writes `exit` to `directory` when this process exits with code 0. Until then, none of a script's jobs has
// finished, so a script that is killed in a later one passes through the earlier ones again.
void record_at_clean_exit(const std::string& directory, const CleanExit& exit);
// Writes those records now, for a process that does not end with exit().
void record_clean_exit_now();
// Call when a later job trains.
void forget_clean_exits(const std::string& directory);

// Returns the records in `directory`, one per line.
std::string read_clean_exits(const std::string& directory);
// Returns the records of a job whose processes are all in `lines`, or none. The lines may come from several
// disks.
std::vector<CleanExit> find_finished_job(const std::string& lines);
// For a job whose processes share `directory`.
bool has_job_finished(const std::string& directory);

}  // namespace gossamer
