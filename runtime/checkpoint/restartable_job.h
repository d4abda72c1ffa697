// A job that Slurm or torchrun starts again, and which must then find the directory of its first attempt.
#pragma once

#include <string>
#include <vector>

#include "base/environment.h"
#include "base/result.h"

namespace gossamer {

class RestartableJob {
 public:
  // `number` tells apart the runs of this process.
  RestartableJob(const Environment& environment, int number);

  // Returns the directory that an earlier attempt has marked, or an empty string. Errors: invalid_argument if
  // there are several.
  Result<std::string> find_directory(const std::vector<std::string>& candidates) const;
  // Lets later attempts find `directory`, which is created if needed. Does nothing without such a launcher.
  Result<> mark_directory(const std::string& directory) const;

 private:
  std::string key_;  // equal in all attempts; empty if there is no such launcher
  bool restarted_ = false;
};

}  // namespace gossamer
