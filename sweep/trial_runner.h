// Runs trials concurrently in child processes, and caches each result in a file.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/trial.h"

namespace gossamer::sweep {

class TrialRunner {
 public:
  // Runs up to `jobs` processes at a time. `log` receives one line per finished trial. Runners that share the
  // cache `directory` need separate `scratch` directories on the same file system.
  TrialRunner(std::string directory, std::size_t jobs, std::function<void(const std::string&)> log,
              const std::string& scratch = "");

  // Blocks until every trial has a result. Identical trials run once. A trial whose process crashes is
  // reported as failed but not cached, so the next sweep retries it.
  Result<> run(const std::vector<Trial>& trials);

  // REQUIRES: run() has returned for this trial.
  const TrialResult& operator[](const Trial& trial) const { return results_.at(trial_id(trial)); }

  // Loads cached results and returns the distinct trials that have none.
  Result<std::vector<const Trial*>> missing(const std::vector<Trial>& trials);

  // Estimates the remaining seconds from finished trials or, if there are none, from a few shortened ones.
  // Returns NaN for user programs, which cannot be shortened.
  Result<double> estimate(const std::vector<Trial>& trials);

 private:
  std::string file_of(const std::string& id) const { return directory_ + "/" + id + ".json"; }
  std::string staged_file(const std::string& id) const { return scratch_ + "/" + id + ".staged"; }
  // Returns the trial's dataset. It is loaded before fork() so that trials share its memory.
  Result<Split> data_for(const Trial& trial);
  // Entry point of the child process. Runs the trial and writes its result file.
  [[noreturn]] void run_in_child(const Trial& trial, const std::string& id, const Split& data) const;
  Result<> collect(const Trial& trial, const std::string& id, int status);

  const std::string directory_, scratch_;
  const std::size_t jobs_;
  const std::function<void(const std::string&)> log_;
  std::map<std::string, TrialResult> results_;
  struct Loaded {
    DataOptions options;
    std::uint64_t seed = 0;
    Split data;
  };
  std::vector<Loaded> loaded_;  // dataset cache, oldest first
};

}  // namespace gossamer::sweep
