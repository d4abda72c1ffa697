// What a program has said about its training, in the form in which checkpoints store it and peers compare it.
// runtime/checkpoint/job_checker.h has the rules. All text may come from another peer or from a file.
#pragma once

#include <cstdint>
#include <map>
#include <string>

namespace gossamer {

// Values by name, such as {"context", "512"}.
using JobFacts = std::map<std::string, std::string>;

// A training loop, which counts from `begin` up to `total`.
struct JobLoop {
  std::string unit = {};    // what it counts, such as "steps" or "epochs"; empty if there is no loop
  std::uint64_t begin = 0;  // checkpoints do not store it
  std::uint64_t total = 0;
  JobFacts data = {};  // describes what the loop reads

  friend bool operator==(const JobLoop&, const JobLoop&) = default;
};

struct JobDescription {
  JobFacts facts = {};  // these hold for all loops
  JobLoop loop = {};    // the latest one that has run an iteration

  friend bool operator==(const JobDescription&, const JobDescription&) = default;
};

}  // namespace gossamer
