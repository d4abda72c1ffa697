#include "runtime/checkpoint/restartable_job.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>
#include <xxhash.h>

#include "base/file.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

constexpr const char* kJobFile = "/.job";  // has the key of the job that created the directory

}  // namespace

RestartableJob::RestartableJob(const Environment& environment, int number) {
  const auto value = [&](const char* name) { return std::string(value_of(environment, name)); };
  const auto is_positive = [&](const char* name) { return std::atoi(value(name).c_str()) > 0; };
  const std::string slurm_job = value("SLURM_JOB_ID");
  const std::string torchrun_id = value("TORCHELASTIC_RUN_ID");
  if (slurm_job.empty() && torchrun_id.empty()) return;
  std::string launch;
  if (!slurm_job.empty())
    launch = fmt::format("Slurm {}.{}", slurm_job, value("SLURM_STEP_ID"));
  else if (torchrun_id == "none")  // the default, so only the process of the agent identifies the job
    launch = fmt::format("agent {}", ::getppid());
  else
    launch = "torchrun " + torchrun_id;
  const std::string command = read_file("/proc/self/cmdline").value_or("");
  key_ = fmt::format("{} run {} command {:x}\n", launch, number, XXH3_64bits(command.data(), command.size()));
  restarted_ = is_positive("SLURM_RESTART_COUNT") || is_positive("TORCHELASTIC_RESTART_COUNT");
}

Result<std::string> RestartableJob::find_directory(const std::vector<std::string>& candidates) const {
  std::vector<std::string> found;
  for (const std::string& directory : candidates)
    if (restarted_ && read_file(directory + kJobFile).value_or("") == key_) found.push_back(directory);
  if (found.empty()) return std::string();
  if (found.size() == 1) return found.front();
  return fail(
      Errc::invalid_argument,
      fmt::format("the job has restarted, but it ran this command several times, in {}; give each run "
                  "its own output directory",
                  fmt::join(found, " and ")));
}

Result<> RestartableJob::mark_directory(const std::string& directory) const {
  if (key_.empty()) return {};
  GOSSAMER_TRY(make_output_directory(directory));
  return write_file_atomically(directory + kJobFile, std::string_view(key_));
}

}  // namespace gossamer
