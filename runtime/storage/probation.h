// Keeps a refused resume from costing the job its checkpoint.
//
// Some mistakes of a resumed script, such as a schedule that starts over, show only after it has taken steps
// and saved again. The job is "on probation" until those checks have passed. Meanwhile, the checkpoint from
// which it has resumed is not removed. If it is refused, its own checkpoints no longer count.
//
//   ROOT/.probation-JOB-PROCESS  exists while that process is on probation
//   ROOT/.refused-JOB            stays, because peers may still commit after the refusal
//
// Each file has one line, "JOB AFTER LAST", which is a ProbationSteps.
#pragma once

#include <cstdint>
#include <set>
#include <span>
#include <string>

#include "base/result.h"
#include "runtime/storage/order.h"

namespace gossamer {

// Stands for the checkpoints that one job has saved in a range of steps.
struct ProbationSteps {
  std::string job;          // see job_name()
  std::uint64_t after = 0;  // the step at which it has resumed
  std::uint64_t last = UINT64_MAX;

  bool contains(const Manifest& manifest) const;
  friend auto operator<=>(const ProbationSteps&, const ProbationSteps&) = default;
};

// Returns a word that is equal for all checkpoints of one start of a job.
std::string job_name(const Manifest& manifest);

// The probation of one process, which passes when this is destroyed without a refusal.
class Probation {
 public:
  Probation(std::string root, ProbationSteps steps, std::uint64_t process);
  Probation(const Probation&) = delete;
  Probation& operator=(const Probation&) = delete;
  ~Probation();

  // Protects the checkpoint, and removes the files of earlier probations. Errors: io.
  Result<> begin() const;
  // Withdraws the job's checkpoints up to `last_step`. Errors: io.
  Result<> refuse(std::uint64_t last_step);
  std::uint64_t resumed_step() const { return steps_.after; }

 private:
  const std::string root_;
  const ProbationSteps steps_;
  const std::string file_;
  bool is_refused_ = false;
};

// Returns the steps of the checkpoint from which a job on probation has resumed, if that job has saved the
// first of `groups`. These are the ordered contents of `root`, and must not be empty.
std::set<std::uint64_t> steps_held_for_probation(const std::string& root,
                                                 std::span<const CheckpointGroup> groups);

// Returns the lines of the refusals in `root`, in a fixed order.
std::string read_refusals(const std::string& root);
// Skips malformed lines.
std::set<ProbationSteps> parse_probation_steps(const std::string& lines);
// Errors: io.
Result<> write_refusal(const std::string& root, const ProbationSteps& steps);

}  // namespace gossamer
