#include "sweep/trials.h"

#include <fmt/format.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <set>

#include "base/clock.h"
#include "base/file.h"
#include "base/text.h"

namespace gossamer::sweep {
namespace {

constexpr std::size_t kDataSetsKept = 2;

std::string how_it_ended(const Trial& trial, const TrialResult& result) {
  if (!result.failed.empty()) return ": failed: " + result.failed;
  if (!trial.trains) return "";
  const TrialPoint& end = result.points.back();
  if (!std::isfinite(end.accuracy)) return ": loss " + format_number(end.loss);
  const std::string mean = format_percent(end.accuracy), own = format_percent(end.own_accuracy);
  return own == mean ? ": " + mean : fmt::format(": {}, own models {}", mean, own);
}

constexpr double kParts = 20;

// So many of the twenty parts of a trial.
Trial resume_point_of(const Trial& trial, std::size_t parts) {
  Trial first = trial;
  first.points = std::max<std::size_t>(1, trial.points * parts / static_cast<std::size_t>(kParts));
  TrainerOptions& training = first.run.trainer;
  const double share = static_cast<double>(parts) / kParts;
  if (training.steps > 0)
    training.steps = std::max<std::uint64_t>(
        parts, static_cast<std::uint64_t>(static_cast<double>(training.steps) * share));
  training.epochs *= share;
  return first;
}

}  // namespace

Trials::Trials(std::string directory, std::size_t jobs, std::function<void(const std::string&)> say)
    : directory_(std::move(directory)), jobs_(std::max<std::size_t>(jobs, 1)), say_(std::move(say)) {}

Result<std::vector<const Trial*>> Trials::missing(const std::vector<Trial>& trials) {
  std::vector<const Trial*> missing;
  std::set<std::string> seen;
  for (const Trial& trial : trials) {
    const std::string id = id_of(trial);
    if (results_.contains(id) || !seen.insert(id).second) continue;
    std::error_code error;
    if (!std::filesystem::exists(file_of(id), error)) {
      missing.push_back(&trial);
      continue;
    }
    GOSSAMER_TRY_ASSIGN(const std::string text, read_file(file_of(id)));
    auto result = parse_trial_result(text);
    if (!result) return fail(file_of(id) + " is damaged; remove it", result.error());
    results_[id] = *std::move(result);
  }
  return missing;
}

Result<Split> Trials::data_for(const Trial& trial) {
  const DataOptions& options = trial.run.trainer.data;
  const std::uint64_t seed = trial.run.seeds.split;
  if (!trial.simulated || !needs_data(trial.run.trainer.task)) return Split{};
  for (const Loaded& one : loaded_)
    if (one.seed == seed && one.options == options) return one.data;
  if (loaded_.size() == kDataSetsKept) loaded_.erase(loaded_.begin());
  GOSSAMER_TRY_ASSIGN(Split data, load_data(options, seed));
  loaded_.push_back({options, seed, data});
  return data;
}

void Trials::work(const Trial& trial, const std::string& id, const Split& data) const {
  auto result = run_trial(trial, data, directory_ + "/" + id);
  // Settings that the run itself refuses, such as too many peers for the data, are a result, too.
  if (!result) result = TrialResult{.failed = result.error().message};
  const auto written = write_file_atomically(file_of(id), std::string_view(to_json(trial, *result)));
  if (!written) fmt::print(stderr, "gossamer: {}\n", written.error().message);
  std::fflush(stderr);
  ::_exit(written ? 0 : 1);
}

Result<> Trials::collect(const Trial& trial, const std::string& id, int status) {
  if (status != 0) {
    results_[id] = {.failed = WIFSIGNALED(status)
                                  ? fmt::format("its process was ended by signal {}", WTERMSIG(status))
                                  : "its result could not be written"};
    return {};
  }
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(file_of(id)));
  GOSSAMER_TRY_ASSIGN(results_[id], parse_trial_result(text));
  // Real processes may fail for reasons of the moment, so the next sweep tries again.
  std::error_code ignored;
  if (!trial.simulated && !results_[id].failed.empty()) std::filesystem::remove(file_of(id), ignored);
  return {};
}

Result<> Trials::run(const std::vector<Trial>& trials) {
  GOSSAMER_TRY_ASSIGN(const std::vector<const Trial*> todo, missing(trials));
  struct Job {
    const Trial* trial;
    std::string id;
  };
  std::map<pid_t, Job> running;
  const SteadyClock clock;
  const Time begin = clock.now();
  std::size_t started = 0, ended = 0;
  Result<> done;
  while (!running.empty() || (done && started < todo.size())) {
    if (done && started < todo.size() && running.size() < jobs_) {
      const Trial& trial = *todo[started++];
      const auto data = data_for(trial);
      if (!data) {
        done = Failure(data.error());
        continue;
      }
      const std::string id = id_of(trial);
      std::fflush(nullptr);
      const pid_t parent = ::getpid(), child = ::fork();
      if (child < 0) {
        done = system_failure("cannot start a process for", trial.words, errno);
        continue;
      }
      if (child == 0) {
        ::prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (::getppid() != parent) ::_exit(1);  // it has ended before prctl()
        work(trial, id, *data);
      }
      running[child] = {&trial, id};
      continue;
    }
    int status = 0;
    const pid_t child = ::waitpid(-1, &status, 0);
    const auto job = running.find(child);
    if (job == running.end()) continue;
    const auto [trial, id] = job->second;
    running.erase(job);
    ++ended;
    if (const auto collected = collect(*trial, id, status); !collected) {
      done = collected;
      continue;
    }
    if (trial->words.empty()) continue;
    const double left =
        seconds(clock.now() - begin) / static_cast<double>(ended) * static_cast<double>(todo.size() - ended);
    say_(fmt::format("{}/{} {}{}{}", ended, todo.size(), trial->words, how_it_ended(*trial, results_[id]),
                     ended < todo.size() ? fmt::format("; {} left", format_duration(left)) : ""));
  }
  return done;
}

Result<double> Trials::estimate(const std::vector<Trial>& trials) {
  GOSSAMER_TRY_ASSIGN(const std::vector<const Trial*> todo, missing(trials));
  if (todo.empty()) return 0;
  double sum = 0;
  std::size_t count = 0;
  for (const Trial& trial : trials)
    if (const auto result = results_.find(id_of(trial)); result != results_.end())
      sum += result->second.took_s, ++count;
  if (count == 0 && !todo.front()->command.empty()) return kUnknown;
  if (count == 0) {
    std::vector<Trial> shorter;  // in pairs
    const std::size_t probes = std::min(todo.size(), 2 * jobs_);
    const auto probed = [&](std::size_t i) -> const Trial& { return *todo[i * todo.size() / probes]; };
    for (std::size_t i = 0; i < probes; ++i)
      for (const std::size_t parts : {1, 2}) shorter.push_back(resume_point_of(probed(i), parts));
    Trials quiet(directory_, jobs_, [](const std::string&) {});
    GOSSAMER_TRY(quiet.run(shorter));
    for (std::size_t i = 0; i < probes; ++i, ++count) {
      const double one = quiet[shorter[2 * i]].took_s, two = quiet[shorter[2 * i + 1]].took_s;
      sum += one + std::max(two - one, 0.0) * (kParts - 1);
    }
  }
  const auto left = static_cast<double>(todo.size());
  return sum / static_cast<double>(count) * left / std::min(static_cast<double>(jobs_), left);
}

}  // namespace gossamer::sweep
