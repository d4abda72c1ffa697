// Runs trials in processes of their own, several at a time, and keeps each result in a file.  A trial whose
// file is there is not run again.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "base/result.h"
#include "sweep/trial.h"

namespace gossamer::sweep {

class Trials {
 public:
  // `jobs` processes at once.  `say` gets a line for each trial that has ended.
  Trials(std::string directory, std::size_t jobs, std::function<void(const std::string&)> say);

  // Returns when each trial has a result.  Equal trials run once.  If the process of a trial crashes, then
  // the trial has failed, and there is no file, so that the next sweep tries again.
  Result<> run(const std::vector<Trial>& trials);

  // REQUIRES: run() has returned for this trial.
  const TrialResult& operator[](const Trial& trial) const { return results_.at(id_of(trial)); }

  // Those without a result, each once.  Reads the files of the others.
  Result<std::vector<const Trial*>> missing(const std::vector<Trial>& trials);

  // Seconds until these trials have ended: from the times of those that have, or else from the first steps of
  // a few.  NaN if these are programs, which nothing makes shorter.
  Result<double> estimate(const std::vector<Trial>& trials);

 private:
  std::string file_of(const std::string& id) const { return directory_ + "/" + id + ".json"; }
  // The trial's data set.  Loaded before the process starts, so that those of the same data share the memory.
  Result<Split> data_for(const Trial& trial);
  // In the process of the trial: leaves its file.
  [[noreturn]] void work(const Trial& trial, const std::string& id, const Split& data) const;
  Result<> collect(const Trial& trial, const std::string& id, int status);

  const std::string directory_;
  const std::size_t jobs_;
  const std::function<void(const std::string&)> say_;
  std::map<std::string, TrialResult> results_;
  struct Loaded {
    DataOptions options;
    std::uint64_t seed = 0;
    Split data;
  };
  std::vector<Loaded> loaded_;  // the newest last
};

}  // namespace gossamer::sweep
