#include "runtime/worker/jobs/job_directories.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <optional>
#include <string_view>

#include "base/file.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/storage/identity.h"

namespace gossamer {
namespace {

namespace fs = std::filesystem;

// One of OUT, OUT-2, OUT-3 and so on.
struct NumberedDirectory {
  std::string assigned;
  int number = 1;

  std::string suffix() const { return number == 1 ? "" : fmt::format("-{}", number); }
  std::string path() const { return assigned + suffix(); }
  NumberedDirectory next() const { return {assigned, number + 1}; }
  // Its name has the number too, because OUT-2 may also be the OUT of another command.
  std::string label_file() const { return fmt::format("{}/.own-out{}", path(), suffix()); }

  std::optional<std::string> label() const {
    constexpr std::size_t kLabelMax = 8192;
    Result<std::string> text = read_file(label_file(), kLabelMax);
    if (!text) return std::nullopt;
    if (text->ends_with('\n')) text->pop_back();
    return *text;
  }
  bool has(const std::string& file) const {
    std::error_code ignored;
    return fs::exists(fs::path(path()) / file, ignored);
  }
  bool is_labelled() const { return label() || has(".own-out"); }
  bool is_used() const { return has_held_run(path()) || has_saved_state(path()); }
};

// Returns 1 unless the last component of `directory` is that of OUT with a number.
int number_of_directory(const std::string& assigned, const fs::path& directory) {
  const std::string prefix = fs::path(assigned + "-").filename();
  const std::string name = directory.filename();
  int number = 1;
  if (name.starts_with(prefix))
    std::from_chars(name.data() + prefix.size(), name.data() + name.size(), number);
  return std::max(number, 1);
}

// Returns OUT, and the numbered directories that have a label.
std::vector<NumberedDirectory> list_job_directories(const std::string& assigned) {
  std::vector<NumberedDirectory> directories = {{assigned}};
  std::error_code ignored;
  const fs::path parent = fs::absolute(assigned + "-", ignored).parent_path();
  for (const fs::directory_entry& entry : fs::directory_iterator(parent, ignored)) {
    const NumberedDirectory directory{assigned, number_of_directory(assigned, entry.path())};
    if (directory.number > 1 && directory.label()) directories.push_back(directory);
  }
  return directories;
}

// A script may derive its `out` from OUT, which the user may then rename.
std::string name_of_out(const std::string& assigned, const std::string& own_out) {
  if (own_out.empty()) return "";
  std::error_code ignored;
  const auto normal = [](const fs::path& path) { return (path / "").lexically_normal().string(); };
  const std::string base = normal(fs::absolute(assigned, ignored));
  const std::string full = normal(fs::absolute(own_out, ignored));
  std::string name = full.starts_with(base) ? full.substr(base.size()) : normal(own_out);
  if (name.ends_with('/')) name.pop_back();
  return name;
}

std::string label_command(const NumberedDirectory& directory, const std::string& label) {
  const auto quoted = [](std::string_view text) {
    std::string result = "'";
    for (const char each : text) result += each == '\'' ? std::string("'\\''") : std::string(1, each);
    return result + "'";
  };
  std::error_code ignored;
  const std::string create =
      fs::exists(directory.path(), ignored) ? "" : fmt::format("mkdir {} && ", quoted(directory.path()));
  return fmt::format("`{}echo {} > {}`", create, quoted(label), quoted(directory.label_file()));
}

// An unfinished job is the last that a script has begun, and so the next one for a script that starts again.
// A finished one may be among those that the script now skips.
bool belongs_to_next_job(const NumberedDirectory& directory) {
  const bool is_last = !directory.next().is_used();
  if (directory.has(kSummaryFile)) return is_last && directory.number == 1;
  return is_last || has_run_id(checkpoint_root(directory.path()));
}

Failure unlabelled_directory_error(NumberedDirectory directory, const std::string& label) {
  const std::string first = directory.path();
  std::string choices;
  for (; directory.is_used() || directory.is_labelled(); directory = directory.next())
    if (!directory.is_labelled())
      choices += fmt::format("{} if it has used {}, ", label_command(directory, label), directory.path());
  return fail(
      Errc::invalid_argument,
      fmt::format("{} was numbered by the order of the script's jobs, and does not record whether it "
                  "is that of the job with out='{}'; to resume that job, run {}or {} if it is new, and "
                  "then repeat the command; the other jobs can be assigned in the same way",
                  first, label, choices, label_command(directory, label)));
}

}  // namespace

bool has_saved_state(const fs::path& directory) {
  const auto has_member_files = [](const fs::path& root) {
    return has_run_id(root) || !list_checkpoints(root).manifests.empty();
  };
  std::error_code ignored;
  return has_member_files(directory) ||
         std::ranges::any_of(fs::directory_iterator(directory, ignored), has_member_files);
}

std::vector<std::string> directories_of_jobs(std::string assigned) {
  while (assigned.size() > 1 && assigned.ends_with('/')) assigned.pop_back();
  std::vector<std::string> paths;
  for (const NumberedDirectory& directory : list_job_directories(assigned)) paths.push_back(directory.path());
  return paths;
}

std::string locate_other_job(const std::string& assigned, const std::string& own_directory,
                             const std::string& path) {
  if (assigned.empty()) return path;
  const std::string name = name_of_out(assigned, path);
  std::error_code ignored;
  for (const NumberedDirectory& directory : list_job_directories(assigned)) {
    const std::string label = directory.label().value_or("");
    if (label.empty() || fs::equivalent(directory.path(), own_directory, ignored)) continue;
    if (name == label || (name + "/").starts_with(label + "/checkpoints/"))
      return directory.path() + name.substr(label.size());
  }
  return path;
}

JobDirectories::Job JobDirectories::add(const std::string& assigned, const std::string& own_out) {
  const std::string name = name_of_out(assigned.empty() ? "." : assigned, own_out);
  const int count = ++jobs_by_name_[name];
  return {.assigned = assigned,
          .label = count == 1 ? name : fmt::format("{} #{}", name, count),
          .number = ++jobs_,
          .is_distinct = count == 1 && !name.empty()};
}

Result<std::string> JobDirectories::find(const Job& job) const {
  for (const NumberedDirectory& directory : list_job_directories(job.assigned))
    if (directory.label() == job.label) return directory.path();
  return find_new(job);
}

// For a job that no label names.
Result<std::string> JobDirectories::find_new(const Job& job) const {
  NumberedDirectory directory{job.assigned};
  const NumberedDirectory second = directory.next();
  // Nothing shows yet that the script has several jobs, so its only one may have got another `out`.
  if (const auto other = directory.label();
      other && job.number == 1 && !second.is_labelled() && !directory.has(kSummaryFile)) {
    if (!has_saved_state(directory.path())) return directory.path();
    return fail(
        Errc::invalid_argument,
        fmt::format("{} has the unfinished job with out='{}', but the script begins with out='{}'; if "
                    "that is the same job, run {} and keep its `out` constant, and if it is another, "
                    "run {}; then repeat the command",
                    directory.path(), *other, job.label, label_command(directory, job.label),
                    label_command(second, job.label)));
  }

  if (!job.is_distinct) directory.number = job.number;
  const auto taken = taken_.find(job.assigned);
  const int last_taken = taken == taken_.end() ? 0 : taken->second.rbegin()->first;
  while (directory.is_labelled() || directory.number <= last_taken) directory = directory.next();
  if (job.is_distinct && directory.is_used() && !belongs_to_next_job(directory))
    return unlabelled_directory_error(directory, job.label);
  return directory.path();
}

Result<> JobDirectories::take(const Job& job, const std::string& directory, bool replaces) {
  const int own = number_of_directory(job.assigned, directory);
  std::map<int, std::string>& taken = taken_[job.assigned];
  taken[own] = job.label;
  for (const auto& [number, label] : taken) {
    const NumberedDirectory each{job.assigned, number};
    const std::optional<std::string> saved = each.label();
    const bool is_only_job = taken.size() == 1 && number == 1 && label.empty();
    const bool writes = saved ? *saved != label && replaces && number == own : !is_only_job;
    if (writes && each.has("."))
      GOSSAMER_TRY(write_file_atomically(each.label_file(), std::string_view(label + "\n")));
  }
  return {};
}

}  // namespace gossamer
