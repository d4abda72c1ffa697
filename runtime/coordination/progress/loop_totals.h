// Decides whether a training loop goes on, also when a finished script is run a second time.
//
// A script may have several loops. Each runs until a count reaches its total, and both are in some unit, such
// as "steps" or "epochs". When the script is run again, it resumes from its last checkpoint, and:
//
//   - A loop whose total has been reached is skipped. Raising the total extends the run.
//   - A loop that the finished job had left early, as with early stopping, is skipped too. That job has saved
//     an early_end_record() with its last checkpoint for this purpose.
//   - If the checkpoint lies beyond the total of the last loop, the total was lowered, which is an error.
//
// Call continues() before each iteration, and end() once it has returned false. This class does no I/O. Not
// thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "base/result.h"

namespace gossamer {

class LoopTotals {
 public:
  using TotalsByUnit = std::map<std::string, std::uint64_t>;
  struct Loop {
    std::uint64_t total = 0;
    std::string unit;
  };

  // Sets the last loop of the resumed job, if that job has finished; see clean_exit.h.
  void set_finished_loop(Loop loop) { finished_loop_ = std::move(loop); }
  // Sets the largest totals of the loops that the resumed job had left early before it finished.
  void set_early_ends(TotalsByUnit totals) { early_ends_ = std::move(totals); }
  // Sets whether this peer's own loops must reach the resumed step. They need not if that may be the step of
  // a peer with more data.
  void set_checks_total(bool checks) { checks_total_ = checks; }
  // Whether other peers have resumed at other steps.
  bool resumed_unevenly() const { return resumed_unevenly_; }
  void set_resumed_unevenly(bool unevenly) { resumed_unevenly_ = unevenly; }

  // Whether a loop that has `completed` of its `total` runs another iteration. A total of INT64_MAX or more
  // means that there is none. Once this process `has_stepped`, the resumed job's early ends no longer apply.
  bool continues(std::uint64_t completed, std::uint64_t total, std::string_view unit, bool has_stepped);
  // Records that the loop has ended regularly, after `own_step` steps of this peer. `job_step` is the number
  // that the user sees for that step.
  void end(std::uint64_t completed, std::uint64_t total, std::string_view unit, std::uint64_t own_step,
           std::uint64_t job_step);
  // Declares that an error has ended the loop. That is not an early end, so the next job continues it.
  void interrupt() { unreached_.clear(); }

  // Whether the latest loop is still running, or was left without end().
  bool in_loop() const { return in_loop_; }
  // Whether the latest end() was at `own_step`.
  bool ended_at(std::uint64_t own_step) const { return end_step_ == own_step; }

  // The loop of the latest continues().
  const Loop& latest_loop() const { return latest_loop_; }
  // Whether that is the last loop of a finished job, and has no further iteration.
  bool repeats_finished_loop() const { return repeats_finished_loop_; }

  // Call after the last loop, because a later one may have a larger total. Errors: invalid_argument if the
  // resumed step was beyond the total of that loop.
  Result<> check_total() const { return total_check_; }
  // Describes set_early_ends() for the log, with a leading space. Empty if there are none.
  std::string describe_early_ends() const;
  // Returns a line "RUN TOTAL UNIT" for each unit in which this job has left a loop early.
  std::string early_end_record(std::string_view run_id) const;

 private:
  bool is_finished_loop(std::uint64_t completed) const;

  TotalsByUnit unreached_;   // the largest total of a loop that this job has entered, but not completed
  TotalsByUnit early_ends_;  // the same for the finished job that this one resumes
  Loop latest_loop_;
  std::optional<Loop> finished_loop_;
  bool repeats_finished_loop_ = false;
  bool in_loop_ = false;
  std::optional<std::uint64_t> end_step_;
  bool checks_total_ = false;
  bool resumed_unevenly_ = false;
  Result<> total_check_;  // of the latest end()
};

}  // namespace gossamer
