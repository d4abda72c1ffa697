#include "runtime/storage/clean_exit.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <set>
#include <sstream>
#include <utility>

#include "base/file.h"

namespace gossamer {
namespace {

struct PendingExit {
  pid_t owner = 0;  // a fork inherits the exit handler
  std::filesystem::path file;
  std::string line;
};

std::vector<PendingExit> pending_exits;  // one for each job of this process, in their order

std::filesystem::path exits_in(const std::string& directory) {
  return std::filesystem::path(directory) / ".exits";
}

void record_if_clean(int status, void* /*unused*/) {
  if (status == 0) record_clean_exit_now();
}

}  // namespace

void record_at_clean_exit(const std::string& directory, const CleanExit& exit) {
  [[maybe_unused]] static const int registered = ::on_exit(record_if_clean, nullptr);
  std::error_code ignored;  // the script may change its working directory
  const std::filesystem::path file =
      std::filesystem::absolute(exits_in(directory), ignored) / std::to_string(exit.process);
  std::erase_if(pending_exits, [&](const PendingExit& earlier) { return earlier.file == file; });
  pending_exits.push_back({.owner = ::getpid(),
                           .file = file,
                           .line = fmt::format("{} {} {} {} {}\n", exit.job, exit.process, exit.processes,
                                               exit.total, exit.unit)});
}

// After a failure, as when the script has removed its checkpoints, the job only counts as unfinished.
void record_clean_exit_now() {
  const std::vector<PendingExit> exits = std::exchange(pending_exits, {});
  for (const PendingExit& exit : exits) {
    if (exit.owner != ::getpid()) continue;
    std::error_code ignored;
    std::filesystem::create_directory(exit.file.parent_path(), ignored);
    // Python's clean_exit.is_one_of_several_jobs() looks for this file.
    if (exits.size() > 1) std::ofstream(exit.file.parent_path() / "several-jobs").close();
    (void)write_file_atomically(exit.file, std::string_view(exit.line)).has_value();
  }
}

void forget_clean_exits(const std::string& directory) {
  std::error_code ignored;
  const std::filesystem::path exits = std::filesystem::absolute(exits_in(directory), ignored);
  std::erase_if(pending_exits, [&](const PendingExit& exit) { return exit.file.parent_path() == exits; });
  std::filesystem::remove_all(exits, ignored);
}

std::string read_clean_exits(const std::string& directory) {
  constexpr std::size_t kLineMax = 256;
  std::set<std::string> sorted;
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(exits_in(directory), ignored)) {
    const std::string name = entry.path().filename();
    const bool is_complete = name.find_first_not_of("0123456789") == std::string::npos;
    if (is_complete) sorted.insert(read_file(entry.path(), kLineMax).value_or(""));
  }
  std::string lines;
  for (const std::string& line : sorted) lines += line;
  return lines;
}

std::vector<CleanExit> find_finished_job(const std::string& lines) {
  std::map<std::string, std::map<std::uint64_t, CleanExit>> jobs;
  std::istringstream fields(lines);
  for (CleanExit exit; fields >> exit.job >> exit.process >> exit.processes >> exit.total >> exit.unit;)
    jobs[exit.job][exit.process] = exit;
  for (const auto& job : jobs) {
    std::vector<CleanExit> exits;
    for (const auto& process : job.second) exits.push_back(process.second);
    if (exits.size() >= std::ranges::max(exits, {}, &CleanExit::processes).processes) return exits;
  }
  return {};
}

bool has_job_finished(const std::string& directory) {
  return !find_finished_job(read_clean_exits(directory)).empty();
}

}  // namespace gossamer
