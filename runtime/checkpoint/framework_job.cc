#include "runtime/checkpoint/framework_job.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <map>
#include <random>
#include <utility>

#include "base/environment.h"
#include "base/file.h"
#include "base/json.h"
#include "runtime/checkpoint/restartable_job.h"
#include "runtime/checkpoint/storage_check.h"

namespace gossamer {
namespace {

constexpr const char* kSurvivorsDirectory = "gossamer-survivors/";
constexpr Duration kSurvivorTurnTimeout = std::chrono::minutes(10);

bool path_exists(const std::string& path) {
  std::error_code ignored;
  return std::filesystem::exists(path, ignored);
}

std::string resolved_path(const std::string& path) {
  std::error_code ignored;
  return std::filesystem::weakly_canonical(std::filesystem::absolute(path, ignored), ignored);
}

// Flushes a file, or a directory with its contents, to disk.
Result<> sync_tree(const std::string& path) {
  std::error_code not_a_directory;
  for (const auto& entry : std::filesystem::directory_iterator(path, not_a_directory))
    GOSSAMER_TRY(sync_tree(entry.path()));
  const FileDescriptor file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file || (::fsync(file.number()) != 0 && errno != EINVAL))
    return system_failure("cannot write", path, errno);
  return {};
}

// 0 is no limit.
template <class T>
bool raises_limit(T limit, T before) {
  return before > 0 && (limit == 0 || limit > before);
}

}  // namespace

Result<std::string> FrameworkJob::default_directory(const std::string& fresh,
                                                    const std::vector<std::string>& earlier) {
  static int loops = 0;
  const RestartableJob job(process_environment(), ++loops);
  GOSSAMER_TRY_ASSIGN(const std::string found, job.find_directory(earlier));
  if (!found.empty()) return found;
  return job.mark_directory(fresh).transform([&] { return fresh; });
}

FrameworkJob::FrameworkJob(const std::string& directory, std::uint64_t steps, double epochs)
    : directory_(resolved_path(directory)), journal_{.steps = steps, .epochs = epochs} {}

Result<FrameworkJob::Start> FrameworkJob::begin(std::string requested, bool latest,
                                                const std::vector<std::string>& existing, bool overwrite) {
  static std::map<std::string, std::uint32_t> loops;
  journal_.number = loops[directory_]++;
  std::error_code absent;
  for (const auto& entry :
       std::filesystem::directory_iterator(directory_ + "/" + kSurvivorsDirectory, absent))
    left_by_survivors_.push_back(entry.path());
  bool repeatable = journal_.number == 0;
  const auto start_over = [&](std::string warning) -> Result<Start> {
    GOSSAMER_TRY(check_storage(directory_));
    GOSSAMER_TRY(write(journal_));
    return Start{.checkpoint = requested, .warning = std::move(warning), .repeatable = repeatable};
  };
  const bool known = path_exists(journal_path());
  GOSSAMER_TRY_ASSIGN(const Journal saved, known ? read() : Journal());
  if (latest && !saved.entries.empty()) {
    if (journal_.number > 0) return resume(saved, saved.entries.back());
    requested.clear();
  }

  // The script may go back to one of the job's checkpoints. Otherwise, they take precedence over its choice.
  const std::string chosen = requested.empty() ? "" : resolved_path(requested);
  if (chosen.starts_with(directory_ + "/")) {
    if (!latest) repeatable = false;
    for (const Entry& entry : saved.entries) {
      if (resolved_path(path_of(entry)) != chosen) continue;
      GOSSAMER_TRY_ASSIGN(Start start, resume(saved, entry));
      start.repeatable = false;
      return start;
    }
    return start_over("");
  }
  if (journal_.number > 0)
    return start_over(fmt::format(
        "this loop replaces the checkpoints of the previous one in {}, so running the script again cannot "
        "continue it; give each loop its own trainer and directory",
        directory_));
  const bool foreign = !known && !existing.empty();  // another program has saved here
  const bool several = saved.number > 0;             // the previous job ran several loops here
  const bool replaceable = saved.finished || (several && saved.entries.empty());
  if (value_of(process_environment(), "GOSSAMER_FORCE") == "1") overwrite = true;
  if (overwrite && replaceable) {
    GOSSAMER_TRY(remove_earlier_run(saved));
    return start_over(fmt::format(
        "starting over as requested; removing the checkpoints of the earlier run in {}", directory_));
  }
  if (foreign)
    return fail(Errc::invalid_argument,
                fmt::format("{} has checkpoints of another program; name the one to resume from, choose "
                            "another directory, or remove them",
                            directory_));
  if (several) return several_loops_error(saved, replaceable);
  if (saved.entries.empty()) return start_over("");
  return resume(saved, saved.entries.back());
}

// Removes the checkpoints that the journal lists, except those that the script has saved elsewhere.
Result<> FrameworkJob::remove_earlier_run(const Journal& saved) const {
  for (const Entry& entry : saved.entries) {
    if (entry.path.starts_with("../")) continue;
    const std::string path = path_of(entry);
    std::error_code error;
    std::filesystem::remove_all(path, error);
    if (!error) std::filesystem::remove_all(path + ".gossamer", error);
    if (error) return system_failure("cannot remove", path, error.value());
  }
  return {};
}

Failure FrameworkJob::several_loops_error(const Journal& saved, bool replaceable) const {
  std::string message =
      fmt::format("{} has checkpoints of several training loops, so this one cannot continue; ", directory_);
  if (!saved.entries.empty())
    message += fmt::format("run only loop {} and resume it from {}, or ", saved.number + 1,
                           path_of(saved.entries.back()));
  if (replaceable) message += "start over with the setting force=True, or ";
  message += "give each loop its own trainer and a new directory";
  return fail(Errc::invalid_argument, std::move(message));
}

Result<FrameworkJob::Start> FrameworkJob::resume(const Journal& saved, const Entry& entry) {
  const std::uint64_t steps = journal_.steps;
  const double epochs = journal_.epochs;
  const bool exceeds_steps = steps > 0 && entry.step > steps;
  // The last step of a loop may pass a fractional number of epochs, so that counts only if the total is new.
  const bool exceeds_epochs = epochs > 0 && epochs != saved.epochs && entry.epoch > epochs;
  if (exceeds_steps || exceeds_epochs)
    return fail(Errc::invalid_argument,
                fmt::format("the checkpoint {} is at step {} and epoch {:g}, which is beyond the end of the "
                            "loop; raise the total to continue that run, or load its weights and use another "
                            "directory to begin a new run",
                            path_of(entry), entry.step, entry.epoch));
  const bool extends = raises_limit(steps, saved.steps) || raises_limit(epochs, saved.epochs);
  Start start{.checkpoint = path_of(entry), .repeatable = journal_.number == 0, .resumes = true};
  const bool is_final_checkpoint = saved.finished && !saved.lacks_last && &entry == &saved.entries.back();
  const bool reaches_total = (steps > 0 && entry.step == steps) || (epochs > 0 && entry.epoch >= epochs);
  start.complete = (is_final_checkpoint && !extends) || reaches_total;
  if (start.complete)
    start.warning = fmt::format(
        "the run in {} was already complete at step {}, so this job has trained nothing; raise the total to "
        "extend it",
        directory_, entry.step);
  else
    start.warning = fmt::format("resuming from step {} in {}", entry.step, start.checkpoint);
  if (entry.path.starts_with(kSurvivorsDirectory))
    start.warning +=
        "; a peer saved that checkpoint alone after another one had failed, so all peers get its model and "
        "optimizer state, and those that were behind skip the batches in between; remove it to resume from "
        "the last common checkpoint";
  journal_.entries.assign(saved.entries.data(), &entry + 1);
  if (start.complete) return start;
  GOSSAMER_TRY(check_storage(directory_));
  resumed_ = entry;
  return start;
}

Result<> FrameworkJob::check_division(const std::string& division, const std::string& remedy) const {
  if (resumed_.division.empty() || resumed_.division == division) return {};
  return fail(Errc::invalid_argument,
              fmt::format("the checkpoint {} was saved with {}, so resuming with {} would skip or repeat "
                          "samples; {}",
                          path_of(resumed_), resumed_.division, division, remedy));
}

Result<> FrameworkJob::record(const std::string& path, std::uint64_t step, double epoch,
                              const std::string& division) {
  const std::string name = std::filesystem::path(resolved_path(path)).lexically_relative(directory_);
  std::erase_if(journal_.entries,
                [&](const Entry& entry) { return entry.path == name || !path_exists(path_of(entry)); });
  journal_.entries.push_back({name, step, epoch, division});
  GOSSAMER_TRY(write(journal_));
  if (left_by_survivors_.empty()) return {};
  std::error_code ignored;
  for (const std::string& old : std::exchange(left_by_survivors_, {}))
    std::filesystem::remove_all(old, ignored);
  std::filesystem::remove(directory_ + "/" + kSurvivorsDirectory, ignored);
  return {};
}

Result<> FrameworkJob::finish() {
  journal_.finished = true;
  return write(journal_);
}

Result<std::string> FrameworkJob::begin_alone(std::uint64_t step, double epoch, const std::string& division) {
  const auto is_new = [&]() -> Result<bool> {
    if (!path_exists(journal_path())) return false;  // rank 0 would not see this host's disk
    GOSSAMER_TRY_ASSIGN(const Journal saved, read());
    const std::uint64_t newest = saved.entries.empty() ? 0 : saved.entries.back().step;
    return step > newest;
  };
  GOSSAMER_TRY_ASSIGN(const bool was_new, is_new());
  if (!was_new) return std::string();
  GOSSAMER_TRY_ASSIGN(auto turn,
                      DirectoryLock::take(directory_ + "/" + kSurvivorsDirectory, kSurvivorTurnTimeout));
  GOSSAMER_TRY_ASSIGN(const bool still_new, is_new());
  if (!still_new) return std::string();
  turn_.emplace(std::move(turn));
  // The random part keeps survivors apart even on a file system without locks.
  alone_ = {fmt::format("{}step-{}-{:08x}", kSurvivorsDirectory, step, std::random_device()()), step, epoch,
            division};
  return path_of(alone_);
}

Result<> FrameworkJob::end_alone(bool complete) {
  const Result<> status = complete ? commit_alone() : Result<>();
  std::error_code ignored;
  if (turn_ && !complete) std::filesystem::remove_all(path_of(alone_), ignored);
  turn_.reset();
  return status;
}

Result<> FrameworkJob::commit_alone() const {
  GOSSAMER_TRY(sync_tree(path_of(alone_)));
  GOSSAMER_TRY_ASSIGN(const Journal saved, read());
  Journal journal{.steps = journal_.steps, .epochs = journal_.epochs, .number = saved.number};
  std::vector<Entry> replaced;
  for (const Entry& entry : saved.entries) {
    if (entry.path.starts_with(kSurvivorsDirectory))
      replaced.push_back(entry);
    else
      journal.entries.push_back(entry);
  }
  // Rank 0 may have completed a common checkpoint meanwhile. Without locks, so may another survivor.
  if (!saved.entries.empty() && saved.entries.back().step >= alone_.step) {
    replaced = {alone_};
  } else {
    journal.entries.push_back(alone_);
    GOSSAMER_TRY(write(journal));
  }
  std::error_code ignored;
  for (const Entry& entry : replaced) std::filesystem::remove_all(path_of(entry), ignored);
  return {};
}

Result<FrameworkJob::Journal> FrameworkJob::read() const {
  const std::string path = journal_path();
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path));
  const auto object = parse_json_object(text);
  if (!object) return fail(path, object.error());
  Journal journal;
  ObjectReader reader(*object);
  reader("steps", journal.steps);
  reader("epochs", journal.epochs);
  reader("finished", journal.finished);
  reader("number", journal.number);
  if (const auto* const entries = reader.array("checkpoints"))
    for (const nlohmann::json& item : *entries) {
      Entry entry;
      ObjectReader fields(item);
      fields("path", entry.path);
      fields("step", entry.step);
      fields("epoch", entry.epoch);
      fields("division", entry.division);
      if (!fields.done() || entry.path.empty()) return fail(Errc::corrupt, path + " is damaged");
      journal.lacks_last = !path_exists(path_of(entry));
      if (!journal.lacks_last) journal.entries.push_back(std::move(entry));
    }
  if (!reader.done()) return fail(Errc::corrupt, path + " is damaged");
  return journal;
}

Result<> FrameworkJob::write(const Journal& journal) const {
  nlohmann::json entries = nlohmann::json::array();
  for (const Entry& entry : journal.entries)
    entries.push_back(
        {{"path", entry.path}, {"step", entry.step}, {"epoch", entry.epoch}, {"division", entry.division}});
  const nlohmann::json object = {{"steps", journal.steps},
                                 {"epochs", journal.epochs},
                                 {"finished", journal.finished},
                                 {"number", journal.number},
                                 {"checkpoints", entries}};
  GOSSAMER_TRY(make_output_directory(directory_));
  return write_file_atomically(journal_path(), std::string_view(object.dump(1) + "\n"));
}

}  // namespace gossamer
